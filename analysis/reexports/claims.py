"""Re-exports `fedscale.report.claims`."""

import fedscale.report.claims as _module
from fedscale.report.claims import *  # noqa: F403


def __getattr__(name: str) -> object:
    return getattr(_module, name)
