"""The note by which a figure names the configurations that lack some of their runs."""

from __future__ import annotations

from collections.abc import Sequence

import pandas as pd

from fedscale.report.summary.numbers import status_text
from fedscale.report.tables import format_value, method_title
from fedscale.report.values import components

HEADING = "not completed, not drawn"
MAX_ENTRIES = 3


def entries(table: pd.DataFrame, keys: Sequence[str]) -> dict[int, str]:
    """Return a text such as "2 diverged (FedAvg, local.lr=10)" by row of a summary table.

    The rows that still have a result come first, because a figure shows their optimistic mean.
    """
    table = components.summary_with_none(table)
    table = table.sort_values("runs", key=lambda runs: runs == 0, kind="stable")
    found = {}
    for label, row in zip(table.index, table.to_dict("records"), strict=True):
        if counts := status_text(row):
            # `format_value` returns "" for a setting that the configuration lacks.
            values = {key: format_value(row[key]) for key in keys if key != "method"}
            settings = [f"{key}={value}" for key, value in values.items() if value]
            found[label] = f"{counts} ({', '.join([method_title(row['name']), *settings])})"
    return found


def note(table: pd.DataFrame, keys: Sequence[str]) -> str:
    """Return a legend's note on the runs that did not complete, or "" if all did."""
    return listed([*entries(table, keys).values()])


def listed(texts: Sequence[str], heading: str = HEADING) -> str:
    """Join the first entries under the note's heading, and count the others."""
    shown = [*texts[:MAX_ENTRIES]]
    if len(texts) > MAX_ENTRIES:
        shown.append(f"{len(texts) - MAX_ENTRIES} more")
    return f"{heading}: {'; '.join(shown)}" if shown else ""
