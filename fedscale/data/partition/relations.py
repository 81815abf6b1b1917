"""Draw every held-out set and every fold, so that related samples stay on one side.

`custom.related_samples` finds the relations when a dataset is read. Each `Split` carries them.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from fedscale.data.partition import groups as grouped
from fedscale.data.partition import partitioning
from fedscale.data.partition.fold_assignment import assign_folds
from fedscale.data.partition.partitioning import Partition


class Relations(NamedTuple):
    """What ties some samples together."""

    groups: np.ndarray | None = None
    """Each sample's group number, or None if the samples are independent."""
    is_series: bool = False
    """Whether the groups are dates in ascending order, of which the latest are held out."""

    def hold_out(self, labels: np.ndarray, fraction: float) -> np.ndarray:
        """Return a mask of a `fraction` of the samples, stratified and with a fixed seed.

        Raises:
            ValueError: all samples form one group.
        """

        def class_share(class_size: int) -> int:
            return min(max(1, round(fraction * class_size)), class_size - 1)

        if self.groups is None:
            return partitioning.stratified_holdout(labels, class_share)
        if self.is_series:
            return _latest(self.groups, fraction)
        return grouped.hold_out_groups(self.groups, labels, fraction)

    def with_every_class(self, is_held_out: np.ndarray, labels: np.ndarray) -> np.ndarray:
        """Exchange groups between the sides of a drawn split, so that both have every class."""
        if self.groups is None or self.is_series:
            return is_held_out
        return grouped.with_every_class(is_held_out, self.groups, labels)

    def hold_out_per_client(
        self, parts: Partition, fraction: float, rng: np.random.Generator
    ) -> tuple[Partition, Partition]:
        """Return each client's remaining and held-out samples."""
        if self.groups is None or not self.is_series:
            return grouped.hold_out_per_client(parts, fraction, rng, self.groups)
        dates = self.groups[parts.indices]
        return grouped.divide_parts(parts, dates, _latest(dates, fraction))

    def folds(self, count: int, labels: np.ndarray, sites: np.ndarray | None) -> np.ndarray:
        """Return each sample's fold. The folds of a series are consecutive periods."""
        if self.groups is None or not self.is_series:
            return assign_folds(count, labels, sites, self.groups)
        dates, ranks = np.unique(self.groups, return_inverse=True)
        return np.asarray(ranks * count // len(dates))

    def draw(self, total: int, size: int, rng: np.random.Generator) -> np.ndarray:
        """Return the sorted indices of at least `size` of the `total` samples, in whole groups."""
        if self.groups is None:
            return np.sort(rng.choice(total, size, replace=False))
        return grouped.draw_groups(self.groups, size, rng)


def _latest(dates: np.ndarray, fraction: float) -> np.ndarray:
    """Return a mask of the samples with the latest dates."""
    if dates.min() == dates.max():
        raise ValueError(grouped.ONE_GROUP)
    position = len(dates) - max(1, round(fraction * len(dates)))
    cutoff = np.partition(dates, position)[position]
    return np.asarray((dates >= cutoff) & (dates > dates.min()))
