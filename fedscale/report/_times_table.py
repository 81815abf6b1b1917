"""Format the simulated times that configurations need to reach target scores."""

from __future__ import annotations

from collections.abc import Hashable, Mapping
from typing import Any

import pandas as pd

from fedscale.records._folds import FOLD
from fedscale.report import scores
from fedscale.report._results import _folds
from fedscale.report._summary import _note_columns
from fedscale.report._table.cells import reached_note
from fedscale.report._table.model import Cell, TextTable
from fedscale.report.tables import format_cell


def times_table(
    table: pd.DataFrame, runs: pd.DataFrame, max_rows: int, is_measured: bool = True
) -> TextTable:
    score = scores.primary_metrics(runs)[0]  # This describes the metric, such as accuracy.
    # `table` comes from `time_to_target`, so the columns before "target" identify a configuration.
    keys = list(table.columns[: list(table.columns).index("target")])
    targets = [scores.format_score(score, target) for target in table["target"].unique()]
    # Each configuration has its values of `keys`, and its rows, one for each target.
    configurations = [*table.groupby(keys, dropna=False)]
    caption = (
        "Time of the first evaluation at or above each target: mean ± standard deviation over the "
        "seeds that reach it. A dash means that none does."
    )
    if FOLD not in keys and _folds.are_swept(runs):
        caption += " A seed counts with its mean over the folds, if all of them reach the target."
    if len(configurations) > max_rows:
        caption += f" Only the first {max_rows} rows are shown."
        configurations = configurations[:max_rows]
    first_rows = pd.DataFrame([group.iloc[0] for _, group in configurations])
    names, footnotes = _note_columns.name_cells(first_rows, is_measured)
    rows = []
    for (values, group), name in zip(configurations, names, strict=True):
        texts = [*map(format_cell, values[1:]), *map(_time_cell, group.to_dict("records"))]
        rows.append([name, *map(Cell, texts)])
    return TextTable(
        stubs=["method", *keys[1:]],
        headings=[(target,) for target in targets],
        rows=rows,
        caption=caption,
        notes=footnotes,
        title=f"Simulated seconds to a target {scores.title(score)}",
        left_aligned=[0],
        data=table,
    ).literal()


def _time_cell(row: Mapping[Hashable, Any]) -> str:
    """Return a text such as "120 ± 15 (2 of 3)"."""
    text = format_cell(row["sim_seconds"])
    if row["reached"] > 1:
        std = float(f"{row['sim_seconds_std']:.2g}")  # Two digits, but 150 instead of 1.5e+02
        text += f" ± {std:g}"
    return text + reached_note(row["reached"], row["runs"]) if row["reached"] else text
