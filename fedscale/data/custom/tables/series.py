"""Recognize a time series: a table whose rows have similar labels if their dates are close."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedscale.data.custom.labels import EncodedLabels
from fedscale.data.custom.table import name_key
from fedscale.data.custom.tables.column_sample import (
    ColumnSample,
    as_numbers,
    is_below_chance,
    label_distances,
)
from fedscale.data.custom.tables.frame import holds_dates
from fedscale.data.partition.partitioning import group_rows

if TYPE_CHECKING:
    import pyarrow as pa

_ROW_DATE = re.compile(r"(date|time|date_?time|time_?stamp|day|ds|__index_level_.*|unnamed:.*)?")
"""Matches the names that give the date of the row itself, unlike first_registration."""
_BIRTH = re.compile(r"birth|born|(^|_)dob($|_)")
_MIN_DATES = 5
_MAX_DISTANCE = 0.8
"""The largest label distance of neighbours, relative to chance: an autocorrelation of 0.36."""
_TREND_SHARE = 0.2
"""Over a twentieth of the rows, a steady trend adds less than this share of a random distance."""
_REGULAR_SHARE = 0.7
_MAX_KEYS = 8
_ROWS_PER_KEY = 10
"""A column can tell several series apart if it has at least this many rows per value."""
_PROGRESS_STEPS = 1 << 20


class Series(NamedTuple):
    """A column of dates, and for each row a number that grows with its date."""

    name: str
    times: np.ndarray


def holds_periods(column: pa.ChunkedArray) -> bool:
    """Return whether strings are periods such as 1970 Q1 or 2024-02, which sort by time."""
    import pyarrow.compute as pc

    pattern = r"^(19|20)\d\d[-/ ]?(Q\d|[MW]?[0-5]\d)$"
    return bool(pc.all(pc.match_substring_regex(column, pattern)).as_py())


def is_regular(times: np.ndarray) -> bool:
    """Return whether most of the times are evenly spaced, and have equally many rows."""
    distinct, sizes = np.unique(times, return_counts=True)
    if len(distinct) < _MIN_DATES:
        return False
    steps = np.diff(distinct)
    is_usual_step = np.isclose(steps, np.median(steps), rtol=0.11)  # Months differ in length.
    return bool(min(is_usual_step.mean(), (sizes == np.median(sizes)).mean()) > _REGULAR_SHARE)


def changes_locally(labels: EncodedLabels, rows: np.ndarray) -> bool:
    """Return whether the labels of consecutive `rows` are closer than a steady trend explains."""
    near = label_distances(labels, rows)
    far = label_distances(labels, rows, lag=1 + len(rows) // 20)
    by_chance = label_distances(labels, np.random.default_rng(0).permutation(rows))
    exceeds_trend = far.mean() - near.mean() > _TREND_SHARE * by_chance.mean()
    return exceeds_trend and is_below_chance(near, far, share=1)


def find_series(
    columns: Mapping[str, pa.ChunkedArray],
    sample: ColumnSample,
    clients: np.ndarray | None,
    groups: np.ndarray | None,
) -> Series | None:
    """Return the first column of dates along which the labels change slowly.

    Rows of the same group are no evidence, because the group explains their labels. Nor is a mere
    trend along irregular dates, which may be an age.
    """
    for name, column in columns.items():
        if not holds_dates(column) or _BIRTH.search(name_key(name)):
            continue
        times = np.nan_to_num(as_numbers(column), nan=-np.inf)  # Rows without a date train.
        is_clock = _ROW_DATE.fullmatch(name_key(name)) or is_regular(times[np.isfinite(times)])
        for rows in _examined_rows(times, sample.rows):
            by_time = rows[np.argsort(times[rows], kind="stable")]
            if not (is_clock or changes_locally(sample.labels, by_time)):
                continue
            neighbours = _Neighbours(sample, rows, times, groups)
            if neighbours.are_similar_overall(clients):
                return Series(name, times)
            keys = _series_keys(columns, rows, clients)
            if any(map(neighbours.are_similar_within, keys)):
                return Series(name, times if clients is None else progress(times, clients))
    return None


def _examined_rows(times: np.ndarray, sampled: np.ndarray) -> Iterator[np.ndarray]:
    """Yield the sample, which shows slow changes, and the latest rows, which show fast ones."""
    candidates = [sampled]
    if len(times) > 2 * len(sampled):
        latest = np.argpartition(times, -len(sampled))[-len(sampled) :]
        candidates.append(np.random.default_rng(0).permutation(np.sort(latest)))
    for rows in candidates:
        dated = rows[np.isfinite(times[rows])]
        if len(np.unique(times[dated])) >= _MIN_DATES:
            yield dated


def _series_keys(
    columns: Mapping[str, pa.ChunkedArray], rows: np.ndarray, clients: np.ndarray | None
) -> Iterator[np.ndarray]:
    """Yield values, one per row of `rows`, that may tell interleaved series apart."""
    owners = np.zeros(len(rows), np.int64) if clients is None else clients[rows]
    if clients is not None:
        yield owners
    found = 0
    for column in columns.values():
        distinct, codes = np.unique(as_numbers(column.take(rows)), return_inverse=True)
        if 1 < len(distinct) <= len(rows) / _ROWS_PER_KEY:
            yield owners * len(distinct) + codes
            found += 1
        if found == _MAX_KEYS:
            return


class _Neighbours(NamedTuple):
    """Compares the labels of `rows` in the order of time, and in their given, random order."""

    sample: ColumnSample
    rows: np.ndarray
    times: np.ndarray
    groups: np.ndarray | None

    def are_similar_overall(self, clients: np.ndarray | None) -> bool:
        """Compare rows of any series. Those of one client do not count, if there are several."""
        by_time = self.rows[np.argsort(self.times[self.rows], kind="stable")]
        is_pair = self._are_unrelated(by_time)
        if clients is not None and clients.any():
            is_pair &= np.diff(clients[by_time]) != 0
        distances = label_distances(self.sample.labels, by_time)[is_pair]
        by_chance = label_distances(self.sample.labels, self.rows)
        return is_below_chance(distances, by_chance, _MAX_DISTANCE)

    def are_similar_within(self, keys: np.ndarray) -> bool:
        """Compare only rows with the same key."""
        by_time = self.rows[np.lexsort((self.times[self.rows], keys))]
        at_random = self.rows[np.argsort(keys, kind="stable")]
        has_same_key = np.diff(np.sort(keys)) == 0
        distances, by_chance = (
            label_distances(self.sample.labels, rows)[has_same_key & self._are_unrelated(rows)]
            for rows in (by_time, at_random)
        )
        return is_below_chance(distances, by_chance, _MAX_DISTANCE)

    def _are_unrelated(self, rows: np.ndarray) -> np.ndarray:
        return np.asarray(np.diff(rows if self.groups is None else self.groups[rows]) != 0)


def progress(times: np.ndarray, series: np.ndarray) -> np.ndarray:
    """Return how far each row is through its own series, because their periods may differ."""
    fractions = np.empty(len(times))
    for rows in group_rows(series):
        earlier = np.sort(times[rows]).searchsorted(times[rows])
        fractions[rows] = earlier * _PROGRESS_STEPS // len(rows)
    return fractions
