"""Re-exports `fedscale.report.leads`."""

import fedscale.report.leads as _module
from fedscale.report.leads import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
