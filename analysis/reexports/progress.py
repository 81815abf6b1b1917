"""Re-exports `fedscale.report.progress`."""

import fedscale.report.progress as _module
from fedscale.report.progress import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
