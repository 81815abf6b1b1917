"""Re-exports `fedscale.report.dispatch`."""

import fedscale.report.dispatch as _module
from fedscale.report.dispatch import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
