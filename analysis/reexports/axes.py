"""Re-exports `fedscale.report.axes`."""

import fedscale.report.axes as _module
from fedscale.report.axes import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
