"""Re-exports `fedscale.report.differences`."""

import fedscale.report.differences as _module
from fedscale.report.differences import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
