"""Re-exports `fedscale.report.html_report`."""

import fedscale.report.html_report as _module
from fedscale.report.html_report import *  # noqa: F403

MEASURES = (*(f"accuracy_{suffix}" for suffix in _module.SCORE_SUFFIXES), *_module.DIAGNOSTICS)


def __getattr__(name: str) -> object:
    return getattr(_module, name)
