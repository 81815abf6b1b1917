"""Estimate effects as contrasts within each seed, so that they may vary between seeds.

A main effect is the largest difference between two values of a setting, averaged over the other
settings. An interaction is the largest change of such a difference between two values of a second
setting. The results choose these values, so an interval is corrected for every possible choice.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from itertools import combinations
from typing import Any

import numpy as np

from fedscale.report.effects.grids import CompleteGrid
from fedscale.report.table import samples
from fedscale.report.table.samples import Sample
from fedscale.report.values import differences

INTERACTION_SHARE = 0.2
"""The interactions' share of the error rate. Equal shares would cost the main effects' power."""


@dataclass(frozen=True)
class Effect:
    """The main effect of one setting, or the interaction of two."""

    grid: CompleteGrid
    keys: Sequence[str]
    changes: Sequence[tuple[Any, Any]] = ()
    """The two compared values of each key; empty if the grid cannot give this effect."""
    cell: Sample = field(default_factory=lambda: Sample({}))
    """Its `difference` is the effect on a score for which higher is better."""
    comparisons: float = math.nan
    """The number of comparisons among which the error rate is divided for this interval."""

    @property
    def confidence(self) -> float:
        """The interval's confidence level, corrected for the number of comparisons."""
        return 1 - differences.ERROR / self.comparisons

    @property
    def is_significant(self) -> bool:
        """Whether the interval shows a difference."""
        mean, half_width = self.cell.difference
        return abs(mean) > half_width


def estimate(grids: Sequence[CompleteGrid], is_adaptive: bool = False) -> list[Effect]:
    """Return the main effects and then the interactions, with simultaneous 95 % intervals.

    `is_adaptive` says whether `--until` chose the number of seeds.
    """
    mains = [Effect(grid, [key]) for grid in grids for key in grid.settings]
    pairs = [Effect(grid, keys) for grid in grids for keys in combinations(grid.settings, 2)]
    pairs = [term for term in pairs if _num_contrasts(term)]
    pair_share = INTERACTION_SHARE if pairs else 0.0
    effects = []
    for terms, share in ((mains, 1 - pair_share), (pairs, pair_share)):
        possible = [term for term in terms if _num_contrasts(term)]
        estimated = [_estimated(term, share / len(possible), is_adaptive) for term in possible]
        effects += sorted(estimated, key=lambda effect: -abs(effect.cell.difference.mean))
        effects += [term for term in terms if not _num_contrasts(term)]
    return effects


def _num_contrasts(term: Effect) -> int:
    grid = term.grid.part(term.keys)
    if not grid.seeds:
        return 0
    return math.prod(math.comb(len(grid.levels[key]), 2) for key in term.keys)


def _estimated(term: Effect, error_share: float, is_adaptive: bool) -> Effect:
    grid = term.grid.part(term.keys)
    # The last two axes are the seeds and the folds.
    means = grid.means_by_fold(term.keys)
    positions = []
    if len(term.keys) == 2:
        before, after = _strongest_pair(means.mean(axis=(-2, -1)))
        means = means[:, after] - means[:, before]
        positions.append((before, after))
    ranking = np.argsort(means.mean(axis=(-2, -1)), kind="stable")
    first, second = sorted([int(ranking[0]), int(ranking[-1])])
    changes = [
        (grid.levels[key][start], grid.levels[key][end])
        for key, (start, end) in zip(term.keys, [(first, second), *positions], strict=True)
    ]

    sides = {
        position: _pooled(grid.cells_at(term.keys[0], value), grid, means[position])
        for position, value in zip((first, second), changes[0], strict=True)
    }
    comparisons = _num_contrasts(term) / error_share
    sides = samples.with_differences(
        sides, {second: first}, comparisons, is_adaptive=is_adaptive, min_seeds=1
    )
    if len(term.keys) == 1:
        sides = samples.with_effort(sides, first, lambda _: "the first value", [*grid.levels])
    caveats = [*dict.fromkeys([*sides[first].caveats, *sides[second].caveats])]
    cell = replace(sides[second], caveats=caveats)
    return replace(term, changes=changes, cell=cell, comparisons=comparisons)


def _strongest_pair(means: np.ndarray) -> tuple[int, int]:
    """Return the two columns whose difference varies most between the rows."""
    spans = {}
    for first in range(means.shape[1] - 1):
        to_later = np.ptp(means[:, first + 1 :] - means[:, [first]], axis=0)
        spans[first, first + 1 + int(to_later.argmax())] = to_later.max()
    return max(spans, key=spans.__getitem__)


def _pooled(cells: Sequence[Sample], grid: CompleteGrid, values: np.ndarray) -> Sample:
    """Return one side of a contrast, with the searches, effort and caveats of all its cells."""
    seeds = grid.seeds
    folds = None
    if grid.folds and cells[0].folds:
        by_seed = dict(zip(seeds, values.tolist(), strict=True))
        folds = replace(cells[0].folds, folds=grid.folds, by_seed=by_seed)
    return Sample(
        dict(zip(seeds, values.mean(axis=-1).tolist(), strict=True)),
        folds=folds,
        runs=[run for cell in cells for run in cell.runs],
        searches=[*dict.fromkeys(search for cell in cells for search in cell.searches)],
        efforts=[effort for cell in cells for effort in cell.efforts if effort.draw[0] in seeds],
        caveats=[caveat for cell in cells for caveat in cell.caveats],
    )
