"""Re-exports `fedscale.report.report`."""

import fedscale.report.report as _module
from fedscale.report.report import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
