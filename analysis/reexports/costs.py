"""Re-exports `fedscale.report.costs`."""

import fedscale.report.costs as _module
from fedscale.report.costs import *  # noqa: F403
from fedscale.report.dispatch import one_shot_curve  # noqa: F401


def __getattr__(name: str) -> object:
    return getattr(_module, name)
