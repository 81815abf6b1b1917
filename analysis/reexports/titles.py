"""Re-exports `fedscale.report.titles`."""

import fedscale.report.titles as _module
from fedscale.report.titles import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
