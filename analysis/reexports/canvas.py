"""Re-exports `fedscale.report.canvas`."""

import fedscale.report.canvas as _module
from fedscale.report.canvas import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
