"""Format the simulated times that configurations need to reach target scores."""

from __future__ import annotations

from collections.abc import Hashable, Mapping, Sequence
from typing import Any

import pandas as pd

from fedscale.core.folds import FOLD
from fedscale.report.notes.footnotes import paper_wording
from fedscale.report.summary import note_columns
from fedscale.report.table.cells import reached_note
from fedscale.report.table.model import Cell, TextTable
from fedscale.report.tables import format_cell, setting_cell
from fedscale.report.values import cross_validation, scores

RESULT_COLUMNS = ("target", "sim_seconds", "sim_seconds_std", "reached", "runs")
"""The columns of `time_to_target` besides those that identify a configuration."""
_CAPTION = (
    "Time of the first evaluation at or above each target: mean ± standard deviation over the "
    "seeds that reach it. A dash means that none does."
)


def has_clock(runs: pd.DataFrame) -> bool:
    """Return whether any completed run recorded simulated wall-clock time for its rounds."""
    if "devices.name" not in runs:
        return False
    is_timed = runs["devices.name"].notna() & runs["rounds"].gt(0)
    return bool((is_timed & runs["status"].eq("completed")).any())


def keys_of(times: pd.DataFrame) -> list[str]:
    """Return the columns that identify a configuration in the result of `time_to_target`."""
    return [name for name in times.columns if name not in RESULT_COLUMNS]


def times_table(
    times: pd.DataFrame,
    keys: Sequence[str],
    runs: pd.DataFrame,
    max_rows: int,
    is_effort_measured: bool = True,
    caveat_wording: Mapping[str, str] | None = None,
) -> TextTable:
    """Return a table with a row for each configuration, and a column for each target.

    Args:
        times: The result of `time_to_target`, with a row per configuration and target. It may
            also have the columns of a summary's notes.
        keys: The columns of `times` that identify a configuration: "name", and its settings.
        runs: The sweep's runs, which tell its metric and whether it has folds.
        max_rows: The number of configurations after which the table ends.
        is_effort_measured: Whether the footnotes on unequal effort rest on measurements.
        caveat_wording: How a paper words the rows' caveats.
    """
    score = scores.primary_metrics(runs)[0]
    settings = [key for key in keys if key != "name"]
    configurations = [by_target for _, by_target in times.groupby([*keys], dropna=False)]
    caption = _CAPTION
    if FOLD not in keys and cross_validation.are_swept(runs):
        caption += " A seed counts with its mean over the folds, if all of them reach the target."
    if len(configurations) > max_rows:
        caption += f" Only the first {max_rows} rows are shown."
        configurations = configurations[:max_rows]

    # All rows of a configuration have the same name, settings and notes.
    descriptions = pd.DataFrame([by_target.iloc[0] for by_target in configurations])
    names, footnotes = note_columns.name_cells(descriptions, is_effort_measured)
    rows = []
    for name, by_target in zip(names, configurations, strict=True):
        setting_texts = [setting_cell(key, by_target[key].iloc[0]) for key in settings]
        time_texts = [_time_cell(row) for row in by_target.to_dict("records")]
        rows.append([name, *map(Cell, setting_texts), *map(Cell, time_texts)])
    return TextTable(
        stubs=["method", *settings],
        headings=[(scores.format_score(score, target),) for target in times["target"].unique()],
        rows=rows,
        caption=caption,
        notes=footnotes,
        paper_wording={**(caveat_wording or {}), **paper_wording(footnotes)},
        title=f"Simulated seconds to a target {scores.title(score)}",
        left_aligned=[0],
        data=times,
    ).literal()


def _time_cell(row: Mapping[Hashable, Any]) -> str:
    """Return a text such as "120 ± 15 (2 of 3)"."""
    text = format_cell(row["sim_seconds"])
    if row["reached"] > 1:
        std = float(f"{row['sim_seconds_std']:.2g}")  # Two digits, but 150 instead of 1.5e+02
        text += f" ± {std:g}"
    return text + reached_note(row["reached"], row["runs"]) if row["reached"] else text
