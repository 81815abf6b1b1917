"""Re-exports `fedscale.report.legends`."""

import fedscale.report.legends as _module
from fedscale.report.legends import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
