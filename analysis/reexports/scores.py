"""Re-exports `fedscale.report.scores`."""

import fedscale.report.scores as _module
from fedscale.report.scores import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
