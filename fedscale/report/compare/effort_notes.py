"""Find the rows or columns of a paper's table whose effort differs from the baseline's."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from fedscale.report.compare.arrangement import Arrangement, Place, Position
from fedscale.report.compare.rivals import Baseline, column_keys, groups, row_keys
from fedscale.report.compare.samples import Samples
from fedscale.report.notes import footnotes
from fedscale.report.table.samples import with_effort


def effort_notes(
    grid: Arrangement,
    cells: Samples,
    baseline: Baseline,
    pairs: Mapping[Place, Place],
    *,
    of_columns: bool,
) -> dict[Position, footnotes.Note]:
    """Return a note for each row, or each column, that competes with others.

    It combines the notes of its cells. Without a `baseline`, one such as FedAvg is chosen.
    `pairs` has the cell from which each cell's difference is taken.
    """
    keys = column_keys(grid) if of_columns else row_keys(grid)
    if not keys and (of_columns or column_keys(grid)):
        return {}
    crossing_keys = grid.row_keys if of_columns else grid.column_keys
    cell_notes: dict[Position, dict[str, footnotes.Note]] = {}
    title = partial(grid.title_at, keys=keys)
    for group in groups(grid, grid.cells, keys):
        named = grid.moved(group[0], baseline) if baseline.keys() >= {*keys} else None
        rivals = {place: cells[place] for place in group if cells[place].efforts}
        if named and named not in cells and group[0] in pairs:  # It stands in another column.
            named = pairs[group[0]]
            rivals[named] = cells[named]
        for (row, column), cell in with_effort(rivals, named, title, grid.keys).items():
            notes = cell_notes.setdefault(column if of_columns else row, {})
            notes[grid.title_at((row, column), crossing_keys)] = cell.effort
    positions = grid.columns if of_columns else grid.rows
    return {each: footnotes.across_columns(cell_notes.get(each, {})) for each in positions}
