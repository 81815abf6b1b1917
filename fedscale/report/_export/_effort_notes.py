"""Find the rows of a `fedscale.compare` table whose effort differs from that of the baseline.

A run's effort is its gradient computations, traffic and tuning trials. A note on it reads like
"2.0 times the gradient computations", and becomes a footnote of the table.
"""

from __future__ import annotations

import pandas as pd

from fedscale.report._export.arrangement import Arrangement, Position
from fedscale.report._notes import _effort, _footnotes


def effort_notes(
    grid: Arrangement, run_records: pd.DataFrame, baseline: Position | None
) -> list[_footnotes.Note]:
    """Return one note per row, which combines those of its cells and is empty for equal effort.

    Args:
        grid: the runs of each cell.
        run_records: the rows of the `runs` table that belong to these runs.
        baseline: the row to compare with. With None, one such as FedAvg is chosen.
    """
    # A tuned run has a `selection`, whose list `best` has one entry per tuning trial.
    trials = {run.id: len(run.selection.best) for run in grid.runs if run.selection}
    effort_by_run = _effort.measure(grid.sweeps.rounds, run_records, trials)
    cell_notes: dict[Position, dict[str, _footnotes.Note]] = {row: {} for row in grid.rows}
    for column in grid.columns:
        for row, note in _notes_in_column(grid, column, effort_by_run, baseline).items():
            column_title = grid.titles.of_position(grid.column_keys, column)
            cell_notes[row][column_title] = note
    # If the notes of a row's cells differ, `across_columns` adds the column titles to their texts,
    # as in "2.0 times the bytes (MNIST)".
    return [_footnotes.across_columns(cell_notes[row]) for row in grid.rows]


def _notes_in_column(
    grid: Arrangement,
    column: Position,
    effort_by_run: dict[str, _effort.Effort],
    baseline: Position | None,
) -> dict[Position, _footnotes.Note]:
    """Compare the rows of one column with the baseline."""
    efforts_by_row = {
        row: [effort_by_run[run.id] for run in runs if run.is_completed]
        for (row, position), runs in grid.cells.items()
        if position == column
    }
    # The notes do not mention settings whose values the table already shows.
    shown_keys = [*grid.row_keys, *grid.column_keys]
    return _footnotes.compare(efforts_by_row, baseline, grid.row_title, shown_keys)
