"""K-fold cross-validation: divide a training set into folds, and test on one of them.

The conversion of a dataset holds nothing out and records a table's missing cells, so all folds
share one hash and one cache entry. A fold takes its test rows before imputation, validation splits
and scaling.
"""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple

import numpy as np

from fedscale.data.catalogue import Dataset, DataUnavailableError
from fedscale.data.checks.overlap import FOLDS

_NARROW = 0.5
"""A fold is narrow if its targets have less than this share of the variance of all folds."""


class Fold(NamedTuple):
    """The settings of `Data` that choose a fold, under the same names."""

    folds: int = 0
    fold: int = 0

    def check(self) -> None:
        """Raise a ValueError unless the two settings name a fold, or are both unset."""
        if self.folds == 1:
            raise ValueError("data.folds=1: no samples would train; use at least 2 folds")
        if self.fold and not self.folds:
            raise ValueError(
                f"data.fold={self.fold}: the number of folds is not set; add data.folds=5, for "
                "example"
            )
        if self.fold >= self.folds > 0:
            raise ValueError(
                f"data.fold={self.fold}: the {self.folds} folds are numbered from 0; choose a "
                f"value from 0 to {self.folds - 1}"
            )

    def select(self, dataset: Dataset) -> Dataset:
        """Return a dataset that tests on this fold of the training set, and trains on the rest."""
        samples = dataset.train
        numbers = self._numbers(dataset)
        train = samples.at(np.flatnonzero(numbers != self.fold))
        test = samples.at(np.flatnonzero(numbers == self.fold))
        selected = replace(dataset, train=train, test=test)
        return replace(selected, _pooled_variance=self._pooled_variance(samples.targets, numbers))

    def _numbers(self, dataset: Dataset) -> np.ndarray:
        """Return the fold of each training sample, which is either stated or drawn."""
        samples = dataset.train
        if samples._identities is not None and FOLDS in dataset._identity_names:
            numbers = samples._identities[:, dataset._identity_names.index(FOLDS)]
            if not np.isin(range(self.folds), numbers).all():
                raise DataUnavailableError(
                    f"data.train_size={len(samples)}: this leaves one of the stated folds empty; "
                    "raise it"
                )
            return numbers
        if problem := too_many_folds(self.folds, len(samples), samples._relations.groups):
            raise DataUnavailableError(problem)
        return samples._relations.folds(self.folds, samples.labels, samples.clients)

    def _pooled_variance(
        self, targets: np.ndarray | None, numbers: np.ndarray
    ) -> np.ndarray | None:
        """Return `Dataset._pooled_variance` if some fold is narrow, and otherwise None."""
        if targets is None or targets.dtype.kind != "f" or targets.ndim > 2:
            return None
        tested = targets[numbers >= 0]
        variance = tested.var(axis=0, dtype=np.float64)
        by_fold = np.array([targets[numbers == fold].var(axis=0) for fold in range(self.folds)])
        if (by_fold >= _NARROW * variance).all():
            return None
        relative_size = np.count_nonzero(numbers == self.fold) * self.folds / len(tested)
        return np.asarray(variance / relative_size)


def too_many_folds(folds: int, samples: int, groups: np.ndarray | None) -> str:
    """Return an error message if a fold would be empty, or else ""."""
    count = samples if groups is None else len(np.unique(groups))
    if folds <= count:
        return ""
    unit = "samples" if groups is None else "groups"
    remedy = "use fewer folds" if groups is None else "use fewer folds, or another data.group_by"
    return f"data.folds={folds}: there are more folds than {unit} ({count:,}); {remedy}"
