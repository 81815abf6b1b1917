"""The lines of the charts that show the mean score at each value of a setting."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from fedscale.report.effects.grids import CompleteGrid
from fedscale.report.effects.table import SweepEffects


class MeanLine(NamedTuple):
    """One grid's means over the other settings, which cover the same cells in all lines."""

    grid: CompleteGrid
    values: Sequence[Any]
    by_seed: np.ndarray
    """The scores in the table's units, (values, seeds)."""

    @property
    def scores(self) -> list[float]:
        """The mean over the seeds at each value."""
        return [*map(float, self.by_seed.mean(axis=1))]


def mean_lines(found: SweepEffects, key: str) -> list[MeanLine]:
    """Return the lines of one setting's chart. `found.notes` says what they leave out."""
    lines = []
    for grid in found.grids:
        part = grid.part([key])
        if key in part.levels and part.seeds:
            by_seed = found.sign * found.measure(grid).factor * part.means([key])
            lines.append(MeanLine(grid, part.levels[key], by_seed))
    return lines
