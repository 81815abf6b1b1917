"""Find the cell from which each cell of a `fedscale.compare` table gets its paired difference."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import pandas as pd

from fedscale.report.compare.arrangement import Arrangement, Place
from fedscale.report.compare.rivals import PROBLEM_KEYS, Baseline
from fedscale.report.compare.run import Run
from fedscale.report.compare.titles import MEAN
from fedscale.report.values.problems import columns, dataset_of, shares_partition

RunsByCell = Mapping[Place, Sequence[Run]]


def baseline_cells(grid: Arrangement, cells: RunsByCell, baseline: Baseline) -> dict[Place, Place]:
    """Return the baseline's cell for each of the `cells` that has one on the same dataset.

    That is the cell in the same column or row. If there is none, the rule of a sweep's table
    applies: only the settings in which the baseline's own cells differ must match. A baseline with
    one learning rate thus serves every learning rate.
    """
    datasets = {place: _datasets(runs) for place, runs in cells.items()}
    own_cells = [place for place in cells if grid.moved(place, baseline) == place]
    pairs = {}
    served: dict[Place, list[Place]] = {}
    for place in cells:
        on_dataset = [cell for cell in own_cells if datasets[cell] == datasets[place]]
        aligned = grid.moved(place, baseline)
        if aligned in on_dataset:
            pairs[place] = aligned
        if match := _match(grid, aligned, on_dataset):
            served.setdefault(match, []).append(place)
    for cell, places in served.items():
        others = [place for place in places if place != cell]
        pairs = dict.fromkeys(_with_partition_of(cell, others, cells), cell) | pairs
    return {
        place: cell
        for place, cell in pairs.items()
        if measured(cells[place]) != measured(cells[cell])
    }


def measured(runs: Sequence[Run]) -> frozenset[tuple[str, str | None]]:
    """Identify a cell's values, which a reference shares with its point of the grid."""
    return frozenset((run.id, run.client) for run in runs)


def obstacle(grid: Arrangement, cells: RunsByCell, baseline: Baseline) -> str:
    """Return what no other cell shares with the baseline, given that there are no pairs."""
    own_cells = [place for place in cells if grid.moved(place, baseline) == place]
    own_datasets = [_datasets(cells[place]) for place in own_cells]
    others = [runs for place, runs in cells.items() if place not in own_cells]
    keys = [key for key in grid.keys if key not in baseline]
    if keys and any(_datasets(runs) in own_datasets for runs in others):
        return " and ".join(map(grid.titles.of_key, keys))
    return "dataset and split" if len(grid.splits) > 1 else "dataset"


def _datasets(runs: Sequence[Run]) -> set[str]:
    return {dataset_of(run.settings) for run in runs}


def _match(grid: Arrangement, place: Place, candidates: Sequence[Place]) -> Place | None:
    """Return the candidate that agrees with `place` wherever the candidates differ, if any."""
    wanted = grid.settings_at(place)
    settings = {
        cell: grid.settings_at(cell)
        for cell in candidates
        if _problem(grid.settings_at(cell)) == _problem(wanted)
    }
    varying = [key for key in wanted if len({values[key] for values in settings.values()}) > 1]
    for cell, values in settings.items():
        if all(values[key] == wanted[key] for key in varying):
            return cell
    return None


def _problem(settings: Mapping[str, object]) -> dict[str, object]:
    """Select what a cell always shares with its baseline, such as its site, or being a mean."""
    return {key: value for key, value in settings.items() if key in PROBLEM_KEYS or value is MEAN}


def _with_partition_of(baseline: Place, places: Sequence[Place], cells: RunsByCell) -> list[Place]:
    """Keep the `places` whose partition allows a comparison; see `problems.shares_partition`."""
    settings = pd.DataFrame([cells[place][0].settings for place in [baseline, *places]])
    problems = pd.DataFrame(columns(settings)).assign(reference=False)
    is_comparable = shares_partition(problems[1:], problems[:1])
    return [place for place, is_kept in zip(places, is_comparable, strict=True) if is_kept]
