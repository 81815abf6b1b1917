"""Re-exports `fedscale.report.networks`."""

import fedscale.report.networks as _module
from fedscale.report.networks import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
