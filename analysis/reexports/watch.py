"""Re-exports `fedscale.report.watch`."""

import fedscale.report.watch as _module
from fedscale.report.watch import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
