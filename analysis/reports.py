"""Re-exports `fedscale.report.reports`."""

import fedscale.report.reports as _module
from fedscale.report.reports import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
