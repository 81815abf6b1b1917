"""The further rows or columns of a `fedscale.compare` table that average over datasets or sites."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean

from fedscale.report._export._samples import Samples
from fedscale.report._export._titles import MEAN
from fedscale.report._export.arrangement import Arrangement, Place
from fedscale.report._table.samples import Sample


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
        present = [recorded[place] for place in places if place in recorded]
        if present:
            # Otherwise, a method would gain from skipping the hardest dataset.
            is_complete = len(present) == num_values
            mean = _mean(present) if is_complete else Sample({}, "incomplete")
            runs = [run for place in places for run in grid.cells[place]]
            means[mean_place] = replace(mean, caveats=grid.caveats(runs))
    return means


def _mean(cells: Sequence[Sample]) -> Sample:
    """Average seed by seed, so that the spread and the pairing are still those over seeds."""
    seeds = [seed for seed in cells[0].by_seed if all(seed in cell.by_seed for cell in cells)]
    missing = next((cell.missing for cell in cells if cell.missing), "")
    return Sample(
        {seed: fmean(cell.by_seed[seed] for cell in cells) for seed in seeds},
        missing=missing if missing or seeds else "no common seed",
        searches=[search for cell in cells for search in cell.searches],
    )
