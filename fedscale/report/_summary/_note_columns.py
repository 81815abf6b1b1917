"""Store each row's footnote in the columns of a summary table, and read it back.

A summary table has one row per configuration. A row's `Note` says how its effort, such as its
gradient computations and bytes, differs from that of the baseline row.

`add_columns` computes the notes of a sweep's table, and `as_columns` converts notes to columns.
`name_cells` restores the notes and the rows' caveats when the table is printed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import pandas as pd

from fedscale.report import differences, legends, tables
from fedscale.report._notes._effort import Effort
from fedscale.report._notes._evidence import Evidence
from fedscale.report._notes._footnotes import Note, compare, marked, write
from fedscale.report._table.model import ROW_CAVEATS, SEPARATOR, Cell

Position = tuple[Any, ...]
"""The values that locate a row in a summary table, such as (False, "fedavg", 0.1).

In this example, they come from the identifying columns "reference", "name" and "local.lr". "name"
is the method's name, and "reference" is True if the sweep has declared the row as a baseline.
"""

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


def name_cells(table: pd.DataFrame, is_measured: bool) -> tuple[list[Cell], list[str]]:
    """Return each row's name with its marks, and the footnotes on effort.

    `is_measured` is the result of `add_columns`.
    """
    rows = table.filter(["name", NOTE, BASELINE, MEASURED, ROW_CAVEATS]).to_dict("records")
    names = [tables.format_value(row["name"]) for row in rows]
    notes = [
        Note(row.get(NOTE, ""), row.get(BASELINE, ""), row.get(MEASURED, is_measured))
        for row in rows
    ]
    marks, footnotes = write(notes, names)
    cells = []
    for row, name, mark in zip(rows, names, marks, strict=True):
        caveats = row[ROW_CAVEATS].split(SEPARATOR) if row.get(ROW_CAVEATS) else []
        cells.append(Cell(marked(name, mark), caveats=caveats))
    return cells, footnotes


def add_columns(
    table: pd.DataFrame, by_run: pd.DataFrame, keys: Sequence[str], evidence: Evidence
) -> bool:
    """Add the rows' notes and caveats to a table; return whether all effort was measured.

    `by_run` and `keys` come from `tables.compared_runs`. Each row's effort is compared within the
    same group of rows as its score.
    """
    if table.empty:
        return True
    notes = _summary_notes(table, by_run, tables.setting_keys(keys), evidence.efforts)
    for name, values in as_columns(notes).items():
        table[name] = values
    caveats = [*map(evidence.caveats, run_ids_by_row(table, by_run, keys))]
    if any(caveats):
        table[ROW_CAVEATS] = [*map(SEPARATOR.join, caveats)]
    return all(note.is_measured for note in notes)


def run_ids_by_row(
    table: pd.DataFrame, by_run: pd.DataFrame, keys: Sequence[str]
) -> list[list[str]]:
    """Return the IDs of the runs that each row of a table summarizes."""
    id_columns = [name for name in ("reference", "name", *keys) if name in table]
    run_ids: dict[Position, list[str]] = {}
    for row, run_id in zip(_positions(by_run, id_columns), by_run["run_id"], strict=True):
        run_ids.setdefault(row, []).append(run_id)
    return [run_ids.get(row, []) for row in _positions(table, id_columns)]


def _summary_notes(
    table: pd.DataFrame,
    by_run: pd.DataFrame,
    setting_keys: Sequence[str],
    efforts: Mapping[str, Effort],
) -> list[Note]:
    """Return the note of each row of a summary table, in the table's order.

    `by_run` has one row per run, and `setting_keys` are the settings that vary among these runs.
    """
    # Both tables have the identifying columns, so these tell to which row a run belongs.
    id_columns = [name for name in ("reference", "name", *setting_keys) if name in table]
    notes: dict[Position, Note] = {}
    # `comparisons` splits the runs into groups whose scores are comparable. With each group, it
    # returns the runs against which the table compares the scores of that group.
    for group, score_baseline in differences.comparisons(by_run, setting_keys):
        efforts_by_row = _efforts_by_row(group, id_columns, efforts)
        baseline = _declared_baseline(score_baseline, id_columns)
        notes |= compare(
            efforts_by_row,
            baseline,
            title=partial(_title, id_columns, efforts_by_row),
            shown=setting_keys,
        )
    return [notes.get(row, Note()) for row in _positions(table, id_columns)]


def _positions(table: pd.DataFrame, id_columns: Sequence[str]) -> list[Position]:
    """Return each row's values in the identifying columns, with None for missing ones."""
    values = table[[*id_columns]].astype(object)
    return [*values.where(values.notna(), None).itertuples(index=False, name=None)]


def _efforts_by_row(
    group: pd.DataFrame, id_columns: Sequence[str], efforts: Mapping[str, Effort]
) -> dict[Position, list[Effort]]:
    """Collect the efforts of a group's runs by row; a row without completed runs gets []."""
    efforts_by_row: dict[Position, list[Effort]] = {}
    for row, run_id in zip(_positions(group, id_columns), group["run_id"], strict=True):
        row_efforts = efforts_by_row.setdefault(row, [])
        if run_id in efforts:
            row_efforts.append(efforts[run_id])
    return efforts_by_row


def _declared_baseline(score_baseline: pd.DataFrame, id_columns: Sequence[str]) -> Position | None:
    """Return the row of the runs `score_baseline` if the sweep has declared them as its baseline.

    If the sweep declares no baseline, scores are compared with the best row. That row does not suit
    a comparison of effort, because a method that wins by training longer must carry the mark
    itself. The result is then None, and `compare` chooses the baseline.
    """
    declared = _positions(score_baseline[score_baseline["reference"]], id_columns)
    return declared[0] if declared else None


def _title(id_columns: Sequence[str], all_rows: Iterable[Position], row: Position) -> str:
    """Return a row's method, followed by the settings in which that method's rows differ.

    For example, the title is "fedavg, local.lr=0.1" if `all_rows` has FedAvg with several learning
    rates, and "fedavg" if it has only one row for that method.
    """
    name_index = id_columns.index("name")
    method = row[name_index]
    same_method = [other for other in all_rows if other[name_index] == method]
    parts = [tables.format_value(method)]
    for index, key in enumerate(id_columns):
        value = row[index]
        if key != "reference" and any(other[index] != value for other in same_method):
            # `legends.name` applies the label that the user has chosen for the key, if any.
            parts.append(f"{legends.name(key)}={tables.format_value(value) or 'none'}")
    return ", ".join(parts)
