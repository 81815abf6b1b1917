"""Re-exports `fedscale.report.build`."""

import fedscale.report.build as _module
from fedscale.report.build import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
