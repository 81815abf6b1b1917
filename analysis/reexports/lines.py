"""Re-exports `fedscale.report.lines`."""

import fedscale.report.lines as _module
from fedscale.report.lines import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
