"""Re-exports `fedscale.report.sequential`."""

import fedscale.report.sequential as _module
from fedscale.report.sequential import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
