"""Find the folds that the cells of a `fedscale.compare` table average."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace

from fedscale.core.folds import FOLD
from fedscale.report.compare.arrangement import Arrangement, Place
from fedscale.report.compare.clients import MEAN
from fedscale.report.compare.run import CLIENT, Run
from fedscale.report.table.samples import Sample, mean_of
from fedscale.report.values import cross_validation


def of_cell(grid: Arrangement, runs: Sequence[Run]) -> cross_validation.Folds | None:
    """Return the folds over which a cell with these runs averages."""
    return grid.averaged_folds.get(cross_validation.dataset_of(runs[0].settings))


def count_seeds(grid: Arrangement, runs: Sequence[Run]) -> int:
    """Return the number of a cell's seeds that have completed all of the table's folds."""
    completed = [run for run in runs if run.is_completed]
    folds = of_cell(grid, runs)
    if folds is None:
        return len({run.row["seed"] for run in completed})
    pairs = {(run.row["seed"], run.settings[FOLD]) for run in completed}
    return len(cross_validation.complete_seeds(pairs, folds))


def with_client_means(grid: Arrangement, cells: dict[Place, Sample]) -> dict[Place, Sample]:
    """Average the clients after the folds, so that one with undefined folds keeps its weight."""
    clients = [name for name in grid.sweeps.by_client if name != MEAN]
    means = {}
    for place, cell in cells.items():
        if cell.folds is None or grid.settings_at(place).get(CLIENT) != MEAN:
            continue
        parts = [cells[grid.moved(place, {CLIENT: name})] for name in clients]
        if scored := [part for part in parts if part.by_seed]:
            mean = mean_of(scored)
            means[place] = replace(cell, by_seed=mean.by_seed, folds=mean.folds)
    return cells | means


def caption(grid: Arrangement) -> Iterator[str]:
    """Yield a sentence on the folds that the table averages, if it does."""
    if count := cross_validation.count_text(grid.averaged_folds.values()):
        yield f"Each seed's value is its mean over {count} cross-validation folds."
