"""Store the notes of a summary's cells in its columns, and read them back for printing.

The public functions pass a summary as a DataFrame, whose rows the user may select or sort.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any

import pandas as pd

from fedscale.report import tables
from fedscale.report.figures import legends
from fedscale.report.notes.evidence import Evidence
from fedscale.report.notes.footnotes import Note, marked_names, with_ranges
from fedscale.report.options import ReportOptions
from fedscale.report.summary.model import SweepSummary
from fedscale.report.table import samples
from fedscale.report.table.model import ROW_CAVEATS, SEPARATOR, Cell
from fedscale.report.values import components

# These columns of a summary table or CSV file hold the three fields of each row's `Note`.
NOTE = "effort.note"
BASELINE = "effort.baseline"
MEASURED = "effort.measured"


def as_columns(notes: Sequence[Note]) -> dict[str, list[Any]]:
    """Return the columns that state the rows' notes in a summary table or CSV file.

    A column is left out if it tells nothing about individual rows: `NOTE` and `BASELINE` if no row
    has a text, and `MEASURED` if all rows have the same value.
    """
    columns: dict[str, list[Any]] = {}
    if any(note.text for note in notes):
        columns[NOTE] = [note.text for note in notes]
        columns[BASELINE] = [note.baseline for note in notes]
    only_some_are_measured = len({note.is_measured for note in notes}) > 1
    if only_some_are_measured:
        columns[MEASURED] = [note.is_measured for note in notes]
    return columns


def name_cells(
    table: pd.DataFrame, is_measured: bool, is_search: bool = False
) -> tuple[list[Cell], list[str]]:
    """Return each row's name with its marks, and the footnotes on effort.

    `is_measured` is the value for a table without the column `MEASURED`.
    """
    rows = table.filter(["name", NOTE, BASELINE, MEASURED, ROW_CAVEATS]).to_dict("records")
    names = [tables.method_title(row["name"]) for row in rows]
    notes = [
        Note(
            row.get(NOTE, ""),
            legends.printed(row.get(BASELINE, "")),
            row.get(MEASURED, is_measured),
        )
        for row in rows
    ]
    names, footnotes = marked_names(with_ranges(notes) if is_search else notes, names)
    cells = []
    for row, name in zip(rows, names, strict=True):
        caveats = row[ROW_CAVEATS].split(SEPARATOR) if row.get(ROW_CAVEATS) else []
        cells.append(Cell(name, caveats=caveats))
    return cells, footnotes


def annotated_summary(
    evidence: Evidence,
    options: ReportOptions,
    key: Sequence[str] = (),
    order: Sequence[Any] = (),
    until: float | None = None,
) -> SweepSummary:
    """Return the summary of `tables.sweep_summary`, with each row's effort and caveats."""
    by_run, keys = tables.compared_runs(evidence.rounds, key, evidence.runs, options)
    summary = tables.summarize(
        evidence.rounds,
        evidence.runs,
        by_run,
        keys,
        options,
        order=order,
        until=until,
        evidence=evidence,
    )
    shown = tables.setting_keys(keys)
    identities = components.summary_with_none(summary.rows)[["name", *shown]]
    cells = dict(enumerate(summary.cells))
    for rows, baseline in summary.groups:
        # The best row is no baseline for effort: if it wins by training longer, it gets the mark.
        is_declared = baseline is not None and summary.rows["reference"][baseline]
        rivals = {row: cells[row] for row in rows}
        title = partial(_baseline_title, identities.loc[rows])
        cells |= samples.with_effort(rivals, baseline if is_declared else None, title, shown)
    columns = as_columns([cell.effort for cell in cells.values()])
    if any(cell.caveats for cell in cells.values()):
        columns[ROW_CAVEATS] = [SEPARATOR.join(cell.caveats) for cell in cells.values()]
    return replace(
        summary,
        rows=summary.rows.assign(**columns),
        cells=[*cells.values()],
        paper_wording=evidence.paper_wording,
        rising=[_full_title(identities.iloc[row]) for row in cells if cells[row].is_rising],
        is_effort_measured=all(cell.effort.is_measured for cell in cells.values()),
    )


def _baseline_title(group: pd.DataFrame, row: int) -> str:
    """Return a text such as "fedavg, local.lr=0.1", with the settings in which FedAvg varies."""
    name = group["name"][row]
    counts = group[group["name"] == name].nunique(dropna=False)
    settings = [_setting_text(key, group[key][row]) for key in counts.index[counts > 1]]
    return ", ".join([tables.format_value(name), *settings])


def _full_title(row: pd.Series) -> str:
    """Return a text such as "fedavg (local.lr=0.1)", without the settings that the row lacks."""
    name = tables.format_value(row["name"])
    keys = [key for key in row.index if key != "name" and tables.format_value(row[key])]
    settings = ", ".join(_setting_text(key, row[key]) for key in keys)
    return f"{name} ({settings})" if settings else name


def _setting_text(key: str, value: object) -> str:
    return f"{legends.name(key)}={tables.format_value(value) or 'none'}"
