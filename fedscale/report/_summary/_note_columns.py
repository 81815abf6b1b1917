"""Store each row's footnote in the columns of a summary table, and read it back.

A summary table has one row per configuration. A row's `Note` says how its effort, such as its
gradient computations and bytes, differs from that of the baseline row.

`add_columns` computes the notes of a sweep's table, and `as_columns` converts notes to columns.
`from_columns` restores the notes when the table is printed.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from typing import Any

import pandas as pd

from fedscale.report import differences, legends, tables
from fedscale.report._notes import _effort
from fedscale.report._notes._effort import Effort
from fedscale.report._notes._footnotes import Note, compare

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


def from_columns(table: pd.DataFrame) -> list[Note]:
    """Return the note of each row of a summary table to which `add_columns` was applied."""
    # A table without the column `MEASURED` has the common value of its rows in `attrs`, the
    # metadata of a DataFrame.
    all_are_measured = table.attrs.get(MEASURED, True)
    # `filter` selects those of the columns that exist. It includes "name", which always exists,
    # because a table without any columns would give no records instead of one for each row.
    records = table.filter(["name", NOTE, BASELINE, MEASURED]).to_dict("records")
    return [
        Note(row.get(NOTE, ""), row.get(BASELINE, ""), row.get(MEASURED, all_are_measured))
        for row in records
    ]


def add_columns(
    table: pd.DataFrame,
    rounds: pd.DataFrame,
    runs: pd.DataFrame,
    keys: Sequence[str],
    trials: Mapping[str, int],
) -> None:
    """Add the rows' notes to a summary table of the results.

    Each row's effort is compared within the same group of rows as its score.

    Args:
        table: The result of `sweep_table`, or a table whose columns include some of its keys.
        rounds, runs: The sweep's result tables, with one row per round and per run.
        keys: The names of the settings that distinguish configurations.
        trials: The number of tuning trials behind each tuned run, by run ID.
    """
    if table.empty:
        return
    by_run, varying_keys = tables.compared_runs(rounds, keys, runs)
    setting_keys = tables.setting_keys(varying_keys)
    efforts = _effort.measure(rounds, runs, trials)  # by run ID, for the completed runs
    notes = _summary_notes(table, by_run, setting_keys, efforts)
    for name, values in as_columns(notes).items():
        table[name] = values
    table.attrs[MEASURED] = all(note.is_measured for note in notes)  # `from_columns` reads this.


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
