"""Re-exports `fedscale.report.searches`."""

import fedscale.report.searches as _module
from fedscale.report.searches import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
