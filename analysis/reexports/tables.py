"""Re-exports `fedscale.report.tables`."""

import fedscale.report.tables as _module
from fedscale.records.keys import LAYOUT_KEYS  # noqa: F401
from fedscale.report.layout import render  # noqa: F401
from fedscale.report.tables import *  # noqa: F403
from fedscale.report.titles import describe  # noqa: F401
from fedscale.tasks import measures

COLUMNS = tuple(_module.columns([measures.score({})]))


def __getattr__(name: str) -> object:
    return getattr(_module, name)
