"""Find the columns of a table that are no features: copies of the label, and row numbers.

A measurement that happens to separate the classes, such as a petal's length, is neither.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping

import numpy as np

from fedscale.data.custom.labels import EncodedLabels
from fedscale.data.custom.table import name_key
from fedscale.data.custom.tables.column_sample import (
    ColumnSample,
    as_numbers,
    is_below_chance,
    label_distances,
)
from fedscale.data.custom.tables.frame import is_number_or_boolean, is_string
from fedscale.data.custom.tables.group_columns import names_persons
from fedscale.data.custom.tables.series import holds_times
from fedscale.data.partition.partitioning import group_rows

_MIN_SAMPLES_PER_CLASS = 5
_MIN_VALUES_PER_INTERVAL = 5
"""The distinct values that an interval needs if a class occupies several intervals."""
_MIN_ROWS = 10
_MIN_NUMBERS = 20
"""The distinct values from which integers may be row numbers, or a target may have a copy."""
_MAX_SITES = 100
_FALSE_ALARM_RATE = 0.01
"""The probability with which some feature may be left out if the labels are random."""
_RECORD_NUMBER = re.compile(r"(patient|subject|record|case|sample|mrn)[\W_]*(no|nr|number)?\.?")


def label_copies(features: Mapping[str, np.ndarray], labels: np.ndarray) -> list[str]:
    """Return the features that copy a label.

    `labels` has class indices (N,), integer indicators (N, K), or float targets (N,) or (N, K).
    """
    find_copies = _target_copies if labels.dtype.kind == "f" else _class_copies
    columns = labels.reshape(len(labels), -1).T
    names = [name for column in columns for name in find_copies(features, column)]
    if labels.dtype.kind != "f" and labels.ndim == 1:
        names += _class_indicators(features, labels)
    return list(dict.fromkeys(names))


def _label_values(labels: EncodedLabels, rows: np.ndarray) -> np.ndarray:
    if labels.targets is None or labels.labels_are == "masks":
        return np.asarray(labels.numbers[rows])
    targets: np.ndarray = labels.targets[rows]
    return targets if labels.labels_are == "numbers" else targets.astype(np.int64)


def _target_copies(features: Mapping[str, np.ndarray], target: np.ndarray) -> Iterator[str]:
    """Yield the features that are a linear or strictly monotonic function of the target."""
    order = np.argsort(target)
    for name, values in features.items():
        known = order[~np.isnan(values[order])]
        x, y = values[known], target[known]
        if len(known) < _MIN_NUMBERS or not (np.ptp(x) and np.ptp(y)):
            continue
        agreement = np.sign(np.diff(x)) @ np.sign(np.diff(y))
        changes = max(np.count_nonzero(np.diff(x)), np.count_nonzero(np.diff(y)))
        is_monotonic = abs(agreement) == changes >= _MIN_NUMBERS
        if is_monotonic or abs(np.corrcoef(x, y)[0, 1]) > 0.99999:
            yield name


def _class_copies(features: Mapping[str, np.ndarray], classes: np.ndarray) -> Iterator[str]:
    """Yield the features that have one value per class. An empty cell may be such a value."""
    count = classes.max() + 1
    for name, values in features.items():
        if len(np.unique(values[: 20 * count])) > count + 1:
            continue
        is_known = ~np.isnan(values)
        versions = (values, classes), (values[is_known], classes[is_known])
        if any(_is_one_to_one(own, labels, len(features)) for own, labels in versions):
            yield name


def _is_one_to_one(values: np.ndarray, classes: np.ndarray, candidates: int) -> bool:
    distinct, codes = np.unique(values, return_inverse=True)
    count = len(distinct)
    if count < 2 or len(values) < _MIN_SAMPLES_PER_CLASS * count:
        return False
    pairs = np.unique(classes * count + codes)
    is_copy = len(pairs) == count == len(np.unique(classes))
    return is_copy and math.lgamma(count + 1) < _log_limit(classes, candidates)


def _log_limit(classes: np.ndarray, candidates: int) -> float:
    """Return the log of the number of mappings from which one is unlikely to fit by chance."""
    sizes = np.bincount(classes).tolist()
    log_orders = math.lgamma(len(classes) + 1) - sum(math.lgamma(size + 1) for size in sizes)
    return log_orders + math.log(_FALSE_ALARM_RATE / candidates)


def _class_indicators(features: Mapping[str, np.ndarray], classes: np.ndarray) -> list[str]:
    """Return the features of a one-hot copy of the label, which may omit one class; else []."""
    count = len(np.unique(classes))
    if count < 3 or len(classes) < _MIN_SAMPLES_PER_CLASS * count:
        return []
    indicated = {}
    for name, values in features.items():
        label = classes[values.argmax()]
        if np.array_equal(values, classes == label):
            indicated[name] = label
    return list(indicated) if len(set(indicated.values())) >= count - 1 else []


def non_features(sample: ColumnSample, clients: np.ndarray | None) -> dict[str, str]:
    """Return the columns of a table that must not be features, each with the reason."""
    copies = label_copies(sample.values, _label_values(sample.labels, sample.rows))
    reasons = dict.fromkeys(copies, "a copy of the label")
    sites = _site_rows(clients)
    for name, column in sample.columns.items():
        if name in reasons or holds_times(name, column):
            continue
        if sites and _copies_clients(name, sample, clients):
            reasons[name] = "a copy of the client"
        elif not _has_integers(name, sample):
            continue
        elif sites and _numbers_site_rows(name, sample, sites):
            reasons[name] = "each client's row numbers"
        elif _reveals_label(name, sample, restarts=len(sites)):
            reasons[name] = "row numbers that reveal the label"
    return reasons


def _has_integers(name: str, sample: ColumnSample) -> bool:
    return is_number_or_boolean(sample.columns[name]) and not (sample.values[name] % 1).any()


def _site_rows(clients: np.ndarray | None) -> list[np.ndarray]:
    """Return the rows of each site, or [] unless there are several sites that can be compared."""
    if clients is None or clients.max() >= _MAX_SITES:
        return []
    sites = [rows for rows in group_rows(clients) if len(rows) >= _MIN_ROWS]
    return sites if len(sites) > 1 else []


def _copies_clients(name: str, sample: ColumnSample, clients: np.ndarray | None) -> bool:
    """Return whether a column names or numbers the clients, and does not measure something."""
    assert clients is not None
    values = sample.values[name]
    owners = clients[sample.rows]
    one_per_client = np.zeros(clients.max() + 1)
    one_per_client[owners] = values
    if not np.array_equal(one_per_client[owners], values):
        return False
    distinct = np.unique(values)
    is_code = is_string(sample.columns[name]) or (np.diff(distinct) == 1).all()
    return bool(is_code) and len(distinct) == len(np.unique(owners))


def _numbers_site_rows(name: str, sample: ColumnSample, sites: list[np.ndarray]) -> bool:
    distinct = len(np.unique(sample.values[name]))
    if distinct < _MIN_ROWS:
        return False
    if _RECORD_NUMBER.fullmatch(name_key(name)) and distinct >= _MIN_NUMBERS:
        return True
    values = as_numbers(sample.columns[name])
    return all((np.diff(np.sort(values[rows])) == 1).all() for rows in sites)


def _reveals_label(name: str, sample: ColumnSample, restarts: int) -> bool:
    """Return whether integers number the rows or records, and were given in the labels' order."""
    values = sample.values[name]
    distinct = len(np.unique(values))
    if distinct < _MIN_NUMBERS:
        return False
    is_unique = distinct == len(values)
    if is_unique and _is_sorted(values[np.argsort(sample.rows)], restarts):
        distances = label_distances(sample.labels, sample.rows[np.argsort(values)])
        if is_below_chance(distances, label_distances(sample.labels, sample.rows), share=1):
            return True
    if sample.labels.labels_are != "classes":
        return False
    if not _determines_class(values, sample.labels.numbers[sample.rows], len(sample.values)):
        return False
    return is_unique or names_persons(name, sample.columns[name]) or sample.has_alike_rows(name)


def _is_sorted(values: np.ndarray, restarts: int) -> bool:
    rises = np.count_nonzero(np.diff(values) > 0)
    return bool(min(rises, len(values) - 1 - rises) <= restarts)


def _determines_class(values: np.ndarray, labels: np.ndarray, candidates: int) -> bool:
    """Return whether a few thresholds divide the values into intervals of one class each."""
    classes = np.count_nonzero(np.bincount(labels))
    if classes < 2 or len(labels) < _MIN_SAMPLES_PER_CLASS * classes:
        return False
    order = np.argsort(values)
    is_new_value = np.diff(values[order]) != 0
    is_new_class = np.diff(labels[order]) != 0
    if (is_new_class & ~is_new_value).any():
        return False
    distinct = int(is_new_value.sum()) + 1
    starts = np.flatnonzero(is_new_class[is_new_value]) + 1
    interval_sizes = np.diff(starts, prepend=0, append=distinct)
    if len(interval_sizes) != classes and interval_sizes.min() < _MIN_VALUES_PER_INTERVAL:
        return False

    # A mapping chooses the thresholds, the first class, and another class after each threshold.
    thresholds = len(starts)
    log_choices = (
        math.lgamma(distinct) - math.lgamma(thresholds + 1) - math.lgamma(distinct - thresholds)
    )
    log_mappings = log_choices + math.log(classes) + thresholds * math.log(classes - 1)
    return log_mappings < _log_limit(labels, candidates)
