"""Re-exports `fedscale.report.cycles`."""

import fedscale.report.cycles as _module
from fedscale.report.cycles import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
