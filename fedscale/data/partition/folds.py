"""K-fold cross-validation: divide a training set into folds, and test on one of them."""

from __future__ import annotations

import json
import warnings
from dataclasses import replace
from typing import NamedTuple

import numpy as np

from fedscale.data.catalogue import Dataset, DataUnavailableError
from fedscale.data.checks.overlap import FOLDS
from fedscale.data.partition.groups import rarest_classes, representatives
from fedscale.data.partition.partitioning import group_rows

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
        selected = _with_training_means(replace(dataset, train=train, test=test))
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
        if problem := too_many_folds(self.folds, len(samples), samples._groups):
            raise DataUnavailableError(problem)
        return assign_folds(self.folds, samples.labels, samples.clients, samples._groups)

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
    return f"data.folds={folds}: there are more folds than {unit} ({count:,}); use fewer folds"


def assign_folds(
    folds: int, labels: np.ndarray, sites: np.ndarray | None, groups: np.ndarray | None
) -> np.ndarray:
    """Return each sample's fold. The folds share out every site and class, in whole groups."""
    if sites is None:
        sites = np.zeros_like(labels)
    if groups is None:
        return _assign_by_site(folds, labels, labels, sites)
    # `StratifiedGroupKFold` knows no sites, can leave a fold empty, and shuffles differently in
    # the supported versions of scikit-learn. Each group therefore counts as one sample.
    _, groups = np.unique(groups, return_inverse=True)
    members = representatives(groups, labels)
    rarest = rarest_classes(groups, labels)[groups[members]]
    strata = rarest * (labels.max() + 1) + labels[members]
    order = np.argsort(strata, kind="stable")  # Adjacent strata are also spread out as a whole.
    members = members[order]
    by_group = np.empty(len(members), np.int64)
    by_group[groups[members]] = _assign_by_site(folds, strata[order], rarest[order], sites[members])
    return np.asarray(by_group[groups])


def _assign_by_site(
    folds: int, strata: np.ndarray, labels: np.ndarray, sites: np.ndarray
) -> np.ndarray:
    """Cut each site into parts, and match them to the folds that have the least of their classes.

    Without the matching, a class with one sample per site could end up in a single fold.
    """
    from scipy.optimize import linear_sum_assignment

    # Rare classes weigh more. Integers have exact ties, which all processors break alike.
    class_weights = len(labels) // np.maximum(np.bincount(labels), 1)
    totals = np.zeros((folds, len(class_weights)), np.int64)
    numbers = np.empty(len(labels), np.int64)
    for rows in group_rows(sites):
        parts = _stratified_parts(folds, strata[rows])
        counts = np.zeros((parts.max() + 1, len(class_weights)), np.int64)
        np.add.at(counts, (parts, labels[rows]), 1)
        class_cost = counts @ (totals * class_weights).T
        size_cost = np.outer(counts.sum(1), totals.sum(1))
        _, fold_of_part = linear_sum_assignment(class_cost + size_cost)
        totals[fold_of_part] += counts
        numbers[rows] = fold_of_part[parts]
    return numbers


def _stratified_parts(folds: int, strata: np.ndarray) -> np.ndarray:
    from sklearn.model_selection import StratifiedKFold

    parts = np.empty(len(strata), np.int64)
    if np.unique(strata, return_counts=True)[1].max() < folds:  # The splitter refuses this.
        parts[np.argsort(strata, kind="stable")] = np.arange(len(strata)) % folds
        return parts
    splitter = StratifiedKFold(folds, shuffle=True, random_state=0)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)  # A run names the classes that its fold lacks.
        for number, (_, test) in enumerate(splitter.split(strata, strata)):
            parts[test] = number
    return parts


def _with_training_means(dataset: Dataset) -> Dataset:
    """Fill a table's missing cells with the means of the fold's training rows."""
    if dataset._is_missing is None:
        return dataset
    features: np.ndarray = dataset.train.images[0]
    if dataset._is_missing.any():
        features = np.array(features)  # The other folds share the original.
    rows = dataset.train.rows
    assert rows is not None
    settings = json.loads(dataset.preprocessing)
    position = 0
    for column, is_missing in zip(settings["columns"], dataset._is_missing, strict=True):
        if column["categories"] is not None:
            position += len(column["categories"])
            continue
        known = features[rows[~is_missing[rows]], position]
        column["mean"] = float(known.mean(dtype=np.float64)) if len(known) else 0.0
        if is_missing.any():
            features[is_missing, position] = column["mean"]
        position += 1
    imputed = dataset._with_splits(images=(features,))
    return replace(imputed, preprocessing=json.dumps(settings), _is_missing=None)
