"""Find the features of a table that reveal its label (target leakage).

A feature determines the class if samples with equal values always have the same class. That holds
for any feature without repeated values, so the mapping must also be one that a model can learn:
from a few thresholds, or from a few values that each occur often.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Iterator, Sequence
from itertools import compress

import numpy as np

from fedscale.data.custom.table import join_first
from fedscale.store.warning_kinds import LABEL_LEAK, tagged

_MIN_SAMPLES_PER_CLASS = 5
_MIN_VALUES_PER_INTERVAL = 5
"""The distinct values that an interval needs if a class occupies several intervals."""
_MIN_SAMPLES_PER_VALUE = 10
"""The mean number of samples per value from which a feature counts as categorical."""
_FALSE_ALARM_RATE = 0.01
"""The probability with which some feature may be reported if the labels are random."""


def leak_warnings(
    train: np.ndarray, labels: np.ndarray, test: np.ndarray, names: Sequence[str]
) -> Iterator[str]:
    """Yield warnings about the features that determine the label.

    Args:
        train: (N, d) the training samples.
        labels: their class indices, or their float regression targets (N,) or (N, K).
        test: (M, d) the test samples.
        names: the names of the d features.
    """
    if labels.dtype.kind == "f":
        noun = "label"
        leaks = list(compress(names, _is_linear_in_target(train, labels)))
    elif len(labels) < _MIN_SAMPLES_PER_CLASS * len(np.unique(labels)):
        return
    else:
        noun = "class"
        leaks = _determining_columns(train, labels, test, names)

    if leaks:
        text = f"{join_first(leaks)} alone determines the {noun}; remove it if it copies the label"
        yield tagged(LABEL_LEAK, f"{text} or is an ID")
    elif noun == "class" and (indicators := _class_indicators(train, labels)):
        columns = join_first([names[index] for index in indicators])
        text = f"{columns} together determine the class; remove them if they copy the label"
        yield tagged(LABEL_LEAK, text)


def _is_linear_in_target(train: np.ndarray, targets: np.ndarray) -> np.ndarray:
    """Return a mask of the features that are a linear function of a regression target."""
    if targets.ndim == 2:
        masks = [_is_linear_in_target(train, target) for target in targets.T]
        return np.asarray(np.any(masks, axis=0))
    # A leaking feature's correlation, `products / norms`, is 1 up to rounding.
    centred_features = train - train.mean(0)
    centred_targets = targets - targets.mean()
    norms = np.linalg.norm(centred_features, axis=0) * np.linalg.norm(centred_targets)
    products = np.abs(centred_targets @ centred_features)
    return np.asarray(products > 0.99999 * np.maximum(norms, 1e-30))


def _determining_columns(
    train: np.ndarray, labels: np.ndarray, test: np.ndarray, names: Sequence[str]
) -> list[str]:
    """Return the names of the columns that each determine the class."""
    class_sizes = np.unique(labels, return_counts=True)[1].tolist()
    if len(class_sizes) < 2:
        return []
    # Of all orders of the labels, a feature may explain only a small share by chance.
    log_orders = math.lgamma(len(labels) + 1) - sum(math.lgamma(size + 1) for size in class_sizes)
    log_limit = log_orders + math.log(_FALSE_ALARM_RATE / len(names))
    return [
        name
        for name, values, test_values in _columns(train, test, names)
        if _determines_class(values, labels, test_values, len(class_sizes), log_limit)
    ]


def _columns(
    train: np.ndarray, test: np.ndarray, names: Sequence[str]
) -> Iterator[tuple[str, np.ndarray, np.ndarray]]:
    """Yield each column's name, training values and test values, with one-hot encoding undone."""
    features_by_column = defaultdict(list)
    for index, name in enumerate(names):  # One-hot features are named COLUMN=CATEGORY.
        features_by_column[name.partition("=")[0]].append(index)
    for column, indices in features_by_column.items():
        if len(indices) > 1 and _is_one_hot(train[:, indices]):
            codes = np.arange(1, len(indices) + 1)
            yield column, train[:, indices] @ codes, test[:, indices] @ codes
        else:
            yield from ((names[index], train[:, index], test[:, index]) for index in indices)


def _is_one_hot(features: np.ndarray) -> bool:
    return bool(np.isin(features, (0, 1)).all() and features.sum(1).max() <= 1)


def _determines_class(
    values: np.ndarray, labels: np.ndarray, test_values: np.ndarray, classes: int, log_limit: float
) -> bool:
    """Return whether a feature maps to the class in a way that generalizes.

    `log_limit` is the logarithm of the most mappings from which the right one may be chosen.
    """
    order = np.argsort(values)
    is_new_value = np.diff(values[order]) != 0
    is_new_class = np.diff(labels[order]) != 0
    if (is_new_class & ~is_new_value).any():
        return False

    # Thresholds divide the sorted distinct values into intervals of one class each.
    distinct = int(is_new_value.sum()) + 1
    starts = np.flatnonzero(is_new_class[is_new_value]) + 1
    interval_sizes = np.diff(starts, prepend=0, append=distinct)
    has_few_intervals = (
        len(interval_sizes) == classes or interval_sizes.min() >= _MIN_VALUES_PER_INTERVAL
    )
    has_few_values = distinct * _MIN_SAMPLES_PER_VALUE <= len(values)
    if not (has_few_intervals or (has_few_values and _are_mostly_known(test_values, values))):
        return False

    # A mapping chooses the thresholds, the first class, and another class after each threshold.
    thresholds = len(starts)
    log_choices = (
        math.lgamma(distinct) - math.lgamma(thresholds + 1) - math.lgamma(distinct - thresholds)
    )
    return log_choices + math.log(classes) + thresholds * math.log(classes - 1) < log_limit


def _are_mostly_known(test_values: np.ndarray, values: np.ndarray) -> bool:
    """Return False for a feature such as a patient's height, if the test set has other patients."""
    return bool(2 * np.isin(test_values, values).sum() >= len(test_values))


def _class_indicators(train: np.ndarray, labels: np.ndarray) -> list[int]:
    """Return the features of a one-hot copy of the label, which may omit one class; else []."""
    classes, sizes = np.unique(labels, return_counts=True)
    is_one = train == 1
    is_binary = (is_one | (train == 0)).all(0)
    feature_by_class = {}
    for index in np.flatnonzero(is_binary & np.isin(is_one.sum(0), sizes)).tolist():
        label = labels[is_one[:, index].argmax()]
        if np.array_equal(is_one[:, index], labels == label):
            feature_by_class[label] = index
    is_complete = len(classes) > 2 and len(feature_by_class) >= len(classes) - 1
    return sorted(feature_by_class.values()) if is_complete else []
