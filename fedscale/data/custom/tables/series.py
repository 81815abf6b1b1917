"""Recognize a time series: a table whose rows have similar labels if their dates are close."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedscale.data.custom.table import name_key
from fedscale.data.custom.tables.column_sample import (
    ColumnSample,
    as_numbers,
    is_below_chance,
    label_distances,
)
from fedscale.data.custom.tables.frame import holds_dates, is_number_or_boolean
from fedscale.data.partition.partitioning import group_rows

if TYPE_CHECKING:
    import pyarrow as pa

_DATE = re.compile(r"(^|_)(date|datetime|timestamp)$")
_CLOCK = re.compile(r"t|ts|time|time_?step|step|second|minute|hour|day|week|month|year")
"""These names may also denote durations or categories, so the rows must be in their order."""
_BIRTH = re.compile(r"birth|born|(^|_)dob($|_)")
_MIN_DATES = 5
_MAX_DISTANCE = 0.8
"""The largest label distance of neighbours, relative to chance: an autocorrelation of 0.36."""
_MAX_KEYS = 8
_ROWS_PER_KEY = 10
"""A column can tell several series apart if it has at least this many rows per value."""
_PROGRESS_STEPS = 1 << 20


class Series(NamedTuple):
    """A column of dates, and for each row a number that grows with its date."""

    name: str
    times: np.ndarray


def holds_times(name: str, column: pa.ChunkedArray) -> bool:
    """Return whether a typed column says when each row was recorded."""
    key = name_key(name)
    if holds_dates(column):
        return not _BIRTH.search(key)
    if not is_number_or_boolean(column) or _BIRTH.search(key):
        return False
    if _CLOCK.fullmatch(key):
        steps = np.diff(as_numbers(column))
        # The clock may restart for each of several series.
        return bool(np.count_nonzero(steps > 0) > 25 * np.count_nonzero(steps < 0))
    return bool(_DATE.search(key))


def find_series(
    columns: Mapping[str, pa.ChunkedArray],
    sample: ColumnSample,
    clients: np.ndarray | None,
    groups: np.ndarray | None,
) -> Series | None:
    """Return the first column of dates along which the labels change slowly.

    Rows of the same group are no evidence, because the group explains their labels.
    """
    for name, column in columns.items():
        if not holds_times(name, column):
            continue
        times = np.nan_to_num(as_numbers(column), nan=-np.inf)  # Rows without a date train.
        for rows in _examined_rows(times, sample.rows):
            neighbours = _Neighbours(sample, rows, times, groups)
            if neighbours.are_similar_overall(clients):
                return Series(name, times)
            keys = _series_keys(columns, rows, clients)
            if any(map(neighbours.are_similar_within, keys)):
                return Series(name, times if clients is None else _progress(times, clients))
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


def _progress(times: np.ndarray, clients: np.ndarray) -> np.ndarray:
    """Return how far each row is through its client's series, because their periods may differ."""
    progress = np.empty(len(times))
    for rows in group_rows(clients):
        earlier = np.sort(times[rows]).searchsorted(times[rows])
        progress[rows] = earlier * _PROGRESS_STEPS // len(rows)
    return progress
