"""The further rows or columns of a `fedscale.compare` table that average over datasets or sites."""

from __future__ import annotations

from dataclasses import replace

from fedscale.core.folds import FOLD, fold_of
from fedscale.report.compare.arrangement import Arrangement, Place
from fedscale.report.compare.samples import Samples
from fedscale.report.compare.titles import MEAN
from fedscale.report.table.samples import Sample, mean_of
from fedscale.report.values.cross_validation import FoldValues


def parts(grid: Arrangement, key: str) -> dict[Place, list[Place]]:
    """Return the cells that each mean over `key` averages. Without a key, there are no means."""
    found: dict[Place, list[Place]] = {}
    if key:
        for place in grid.cells:
            found.setdefault(grid.moved(place, {key: MEAN}), []).append(place)
    return found


def samples(grid: Arrangement, key: str, cells: Samples) -> Samples:
    """Return the means of one quantity over all values of `key` for which it was recorded."""
    if not key:
        return {}
    recorded = {
        place: sample for place, sample in cells.items() if sample.by_seed or sample.missing
    }
    num_values = len({grid.settings_at(place)[key] for place in recorded})
    means = {}
    for mean_place, places in parts(grid, key).items():
        present = {place: recorded[place] for place in places if place in recorded}
        if present:
            # Otherwise, a method would gain from skipping the hardest dataset.
            is_complete = len(present) == num_values
            mean = mean_of([*present.values()]) if is_complete else Sample({}, "incomplete")
            if key == FOLD:
                mean = _over_folds(grid, present, mean)
            runs = [run for place in places for run in grid.cells[place]]
            note = next((sample.note for sample in present.values() if sample.note), "")
            means[mean_place] = replace(mean, note=note, caveats=grid.caveats(runs))
    return means


def _over_folds(grid: Arrangement, cells: Samples, mean: Sample) -> Sample:
    """Give the mean of a cross-validation's cells its values by fold, which its interval needs."""
    positions = [fold_of(grid.cells[place][0].settings) for place in cells]
    if len(cells) < 2 or not all(positions):  # A custom partition may have a setting `fold`.
        return mean
    totals, folds = zip(*filter(None, positions), strict=True)
    by_seed = {seed: [cell.by_seed[seed] for cell in cells.values()] for seed in mean.by_seed}
    return replace(mean, folds=FoldValues(totals[0], folds, by_seed))
