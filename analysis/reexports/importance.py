"""Re-exports `fedscale.report.importance`."""

import fedscale.report.importance as _module
from fedscale.report.importance import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
