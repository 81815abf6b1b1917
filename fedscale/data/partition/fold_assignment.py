"""Assign samples or groups to folds, stratified by class within each site."""

from __future__ import annotations

import warnings

import numpy as np

from fedscale.data.partition.groups import rarest_classes, representatives
from fedscale.data.partition.partitioning import group_rows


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
