"""Find the columns of a table that are no features: copies of the label, and record numbers.

A measurement that happens to separate the classes, such as a petal's length, is neither.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

import numpy as np

from fedscale.data.custom.labels import EncodedLabels
from fedscale.data.custom.table import name_key
from fedscale.data.custom.tables.column_sample import (
    ColumnSample,
    as_numbers,
    is_below_chance,
    label_distances,
)
from fedscale.data.custom.tables.frame import (
    COUNTER,
    counts_with_gaps,
    holds_dates,
    is_number_or_boolean,
    is_string,
)
from fedscale.data.custom.tables.group_columns import names_persons
from fedscale.data.custom.tables.series import is_regular
from fedscale.data.partition.partitioning import group_rows

if TYPE_CHECKING:
    import pyarrow as pa

_MIN_SAMPLES_PER_CLASS = 5
_MIN_INTERVAL = 5
_MIN_ROWS = 10
_MIN_NUMBERS = 20
"""The distinct values from which integers may be row numbers, or a target may have a copy."""
_MAX_SITES = 100
_FALSE_ALARM_RATE = 0.01
"""The probability with which some feature may be left out if the labels are random."""
_RECORD_NUMBER = re.compile(
    r"(record|case|sample|serial|row|accession)[\W_]*(no|nr|num|number)\.?|accession|row_?names|pid"
)
_ANY_NUMBER = re.compile(r"(^|[\W_])(no|nr|num|number|code|key|record|case|sample)\.?$")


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


def label_copy_names(sample: ColumnSample) -> list[str]:
    """Return the columns of a table that copy its label."""
    return label_copies(sample.values, _label_values(sample.labels, sample.rows))


def numberings(sample: ColumnSample, clients: np.ndarray | None) -> dict[str, str]:
    """Return the columns that number the clients, rows or records, each with the reason."""
    reasons = {}
    sites = _site_rows(clients)
    for name, column in sample.columns.items():
        if holds_dates(column):
            continue
        is_record = _RECORD_NUMBER.fullmatch(name_key(name)) or names_persons(name, column)
        if sites and _copies_clients(name, sample, clients):
            reasons[name] = "a copy of the client"
        elif not _has_integers(name, sample):
            continue
        elif sites and _counts_site_rows(column, sites):
            reasons[name] = "each client's row numbers"
        elif is_record and (sites or _follows_label(sample.values[name], sample)):
            reasons[name] = "record numbers"
    return reasons


def may_number_records(name: str, sample: ColumnSample) -> bool:
    """Return whether distinct integers predict the label, and may or may not be a measurement."""
    values = sample.values[name]
    if not _has_integers(name, sample) or len(np.unique(values)) < len(values):
        return False
    if sample.labels.labels_are == "classes" and _determines_class(values, sample):
        return True
    all_values = as_numbers(sample.columns[name])
    is_counter = counts_with_gaps(all_values) and not is_regular(all_values)
    is_named = COUNTER.fullmatch(name.strip()) or _ANY_NUMBER.search(name_key(name))
    return bool(is_counter or is_named) and _follows_label(values, sample)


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


def _counts_site_rows(column: pa.ChunkedArray, sites: list[np.ndarray]) -> bool:
    values = as_numbers(column)
    return all((np.diff(np.sort(values[rows])) == 1).all() for rows in sites)


def _follows_label(values: np.ndarray, sample: ColumnSample) -> bool:
    """Return whether rows with adjacent values have similar labels, or these have a trend."""
    rows = sample.rows[np.argsort(values, kind="stable")]
    lower, upper = np.array_split(sample.labels.numbers[rows], 2)
    if is_below_chance(lower, upper, share=1) or is_below_chance(upper, lower, share=1):
        return True
    distances = label_distances(sample.labels, rows)
    return is_below_chance(distances, label_distances(sample.labels, sample.rows), share=1)


def _determines_class(values: np.ndarray, sample: ColumnSample) -> bool:
    """Return whether a few thresholds divide distinct values into intervals of one class each."""
    classes = sample.labels.numbers[sample.rows[np.argsort(values)]]
    starts = np.flatnonzero(np.diff(classes)) + 1
    sizes = np.diff(starts, prepend=0, append=len(classes))
    return bool(len(classes) >= _MIN_NUMBERS and len(sizes) > 1 and sizes.min() >= _MIN_INTERVAL)
