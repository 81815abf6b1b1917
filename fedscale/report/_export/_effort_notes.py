"""Find the rows or columns of a paper's table whose effort differs from the baseline's.

A run's effort is its gradient computations, traffic and tuning trials. A note on it reads like
"2.0 times the gradient computations", and becomes a footnote of the table.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial

from fedscale.report._export import _rivals
from fedscale.report._export.arrangement import Arrangement, Place, Position
from fedscale.report._notes import _footnotes


def effort_notes(
    grid: Arrangement, baseline: _rivals.Baseline, *, of_columns: bool
) -> dict[Position, _footnotes.Note]:
    """Return a note for each row, or each column, that competes with others.

    It combines the notes of its cells. Without a `baseline`, one such as FedAvg is chosen.
    """
    keys = _rivals.column_keys(grid) if of_columns else _rivals.row_keys(grid)
    if not keys and (of_columns or _rivals.column_keys(grid)):
        return {}
    crossing_keys = grid.row_keys if of_columns else grid.column_keys
    cell_notes: dict[Position, dict[str, _footnotes.Note]] = {}
    for group in _rivals.groups(grid, grid.cells, keys):
        for place, note in _compare(grid, group, keys, baseline).items():
            row, column = place
            notes = cell_notes.setdefault(column if of_columns else row, {})
            notes[grid.title_at(place, crossing_keys)] = note
    positions = grid.columns if of_columns else grid.rows
    return {each: _footnotes.across_columns(cell_notes.get(each, {})) for each in positions}


def _compare(
    grid: Arrangement, group: Sequence[Place], keys: Sequence[str], baseline: _rivals.Baseline
) -> dict[Place, _footnotes.Note]:
    efforts = {
        place: [grid.evidence.efforts[run.id] for run in grid.cells[place] if run.is_completed]
        for place in group
    }
    is_named = baseline.keys() >= {*keys}
    return _footnotes.compare(
        efforts,
        baseline=grid.moved(group[0], baseline) if is_named else None,
        title=partial(grid.title_at, keys=keys),
        shown=[*grid.row_keys, *grid.column_keys],
    )
