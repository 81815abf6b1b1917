"""Re-exports `fedscale.report.layout`."""

import fedscale.report.layout as _module
from fedscale.report.layout import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
