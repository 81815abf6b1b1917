"""Re-exports `fedscale.report.figures`."""

import fedscale.report.figures as _module
from fedscale.report.axes import CLOSE, LOG_SPAN, PANEL_LETTERS  # noqa: F401
from fedscale.report.canvas import mean_line, save  # noqa: F401
from fedscale.report.figures import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
