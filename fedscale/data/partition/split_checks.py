"""Check what a drawn split or partition has achieved: its classes and its label skew."""

from __future__ import annotations

from collections.abc import Iterator

import numpy as np

from fedscale.data.base import IID, Data, LabelsPerClient, LogNormal, Natural
from fedscale.data.catalogue import Dataset
from fedscale.data.custom.table import join_first
from fedscale.data.partition.client_splits import ClientPartition
from fedscale.data.partition.groups import representatives
from fedscale.data.partition.partitioning import Partition, count_labels
from fedscale.store.warning_kinds import ONE_TEST_CLASS, tagged

_TOLERATED_MIXING = 0.1
"""The share of a class's samples that may, on average, lie in groups of other classes."""


def achieved_split_warnings(data: Data, dataset: Dataset, parts: Partition) -> list[str]:
    """Return warnings about classes that a drawn split lacks, and skew that groups prevent."""
    # A language model's token sequences have no classes to score, and no `rows`.
    if dataset.vocabulary and dataset.train.rows is None:
        return []
    return [
        *_missing_classes(data, dataset, parts),
        *_weakened_skew(data, dataset, parts),
    ]


def _missing_classes(data: Data, dataset: Dataset, parts: Partition) -> Iterator[str]:
    is_custom = bool(data.sha256) and not data._synthetic
    if data.labels_are != "classes" or not (is_custom or data._fold.folds):
        return
    classes = np.union1d(dataset.train.labels, dataset.test.labels)
    unit = "samples" if dataset.train._relations.groups is None else "groups"
    remedy = "use fewer folds" if data._fold.folds else "state the split in data.split_column"
    for name, labels in _drawn_sets(data, dataset, parts):
        missing = [dataset.class_names[label] for label in np.setdiff1d(classes, labels)]
        if missing and len(labels):
            is_trivial = name.startswith("test") and len(classes) - len(missing) == 1
            yield tagged(
                ONE_TEST_CLASS if is_trivial else "",
                f"the drawn {name} has no sample of class {join_first(missing)}, so scores may "
                f"mislead; add {unit} of that class, or {remedy}",
            )


def _drawn_sets(data: Data, dataset: Dataset, parts: Partition) -> Iterator[tuple[str, np.ndarray]]:
    """Yield the name and the labels of each set that the data itself does not state."""
    train = dataset.train
    scored = "validation set" if data.validation else "test set"
    if _draws_scored_set(data):
        yield scored, dataset.test.labels
        yield "training set", train._without_validation().labels
    if not isinstance(parts, ClientPartition):
        return
    held_out = {f"{scored} of all clients": parts.held_out}
    if train._validates is None:
        held_out["early-stopping set"] = parts.validation
    for name, partition in held_out.items():
        labels = train.labels[partition.indices]
        # A client's draw is not stratified, so it is expected to miss some rare classes.
        if train._groups is not None or len(np.unique(labels)) == 1:
            yield name, labels


def _draws_scored_set(data: Data) -> bool:
    if data.client_splits.local_test:
        return False
    if data.validation:
        return not data._uses_validation_files
    metadata = data.dataset_metadata
    is_drawn = data._fold.folds or (metadata and metadata._has_drawn_test_set)
    return bool(is_drawn) and not data.client_splits.test_client


def _weakened_skew(data: Data, dataset: Dataset, parts: Partition) -> Iterator[str]:
    train = dataset.train._without_validation()
    if train._groups is None or isinstance(data, IID | LogNormal | Natural):
        return
    counts = count_labels(train.labels, parts, dataset.num_classes)
    most_classes = np.count_nonzero(counts, axis=1).max()
    if isinstance(data, LabelsPerClient):
        is_weakened = most_classes > data.labels_per_client
    else:
        is_weakened = _mixing(train._groups, train.labels) > _TOLERATED_MIXING
    if is_weakened:
        largest_share = counts.max(1).sum() / counts.sum()
        yield (
            f"{data.as_setting}: groups with several classes stay whole, which weakens label skew "
            f"(clients have up to {most_classes} classes, and {100 * largest_share:.0f} % of their "
            "samples in their largest class); for the full skew, state the test set in "
            "data.split_column instead of using groups"
        )


def _mixing(groups: np.ndarray, labels: np.ndarray) -> float:
    """Return the mean share of a class's samples whose group counts as another class."""
    _, groups = np.unique(groups, return_inverse=True)
    members = representatives(groups, labels)
    group_labels = labels[members[np.argsort(groups[members])]]
    sizes = np.bincount(labels)
    misplaced = np.bincount(labels, weights=labels != group_labels[groups])
    return float(np.mean(misplaced[sizes > 0] / sizes[sizes > 0]))
