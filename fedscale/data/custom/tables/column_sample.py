"""Examine how a table's columns relate to its labels, on a sample of its rows."""

from __future__ import annotations

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from fedscale.data.checks.repeats import equal_pairs, example_rows, exceed_chance
from fedscale.data.custom.labels import EncodedLabels
from fedscale.data.custom.tables.frame import is_string

if TYPE_CHECKING:
    import pyarrow as pa

_DEVIATIONS = 5
"""By how many standard errors a mean distance must be below chance."""
_MULTIPLIER = np.uint64(0x9E3779B97F4A7C15)


def as_numbers(column: pa.ChunkedArray) -> np.ndarray:
    """Return a column as floats, with NaN for empty cells. Equal strings get equal numbers."""
    import pyarrow as pa

    if is_string(column):
        column = column.combine_chunks().dictionary_encode().indices
    elif pa.types.is_temporal(column.type):
        column = column.cast(pa.timestamp("us"), safe=False).cast(pa.int64())
    values = column.cast(pa.float64(), safe=False).to_numpy(zero_copy_only=False)
    return np.where(np.isinf(values), np.nan, values)


def ranks(values: np.ndarray) -> np.ndarray:
    """Number the distinct values in ascending order, from 0."""
    return np.asarray(np.unique(values, return_inverse=True)[1])


def column_ranks(column: pa.ChunkedArray) -> np.ndarray:
    """Number a column's distinct values in ascending order, from 0."""
    import pyarrow.compute as pc

    return np.asarray(pc.rank(column, tiebreaker="dense").to_numpy().astype(np.int64) - 1)


def copied_rows(columns: Mapping[str, pa.ChunkedArray], total: int) -> np.ndarray | None:
    """Return a hash of each row if more rows are equal than chance explains, or else None."""
    hashes = np.zeros(total, np.uint64)
    for count, column in enumerate(columns.values(), 1):
        hashes ^= (as_numbers(column) + 0.0).view(np.uint64)  # Adding 0 turns -0.0 into 0.0.
        hashes ^= hashes >> np.uint64(32)
        hashes *= _MULTIPLIER
        if count in (4, 16, 64) and not equal_pairs(hashes):  # A few columns usually suffice.
            return None
    pairs = equal_pairs(hashes)
    if not (columns and pairs):
        return None
    values = _sampled(columns, example_rows(total, len(columns)))
    examples = np.column_stack(list(values.values())) + 0.0
    return hashes if exceed_chance(pairs, total, examples) else None


def _sampled(columns: Mapping[str, pa.ChunkedArray], rows: np.ndarray) -> dict[str, np.ndarray]:
    return {name: as_numbers(column.take(rows)) for name, column in columns.items()}


def is_below_chance(distances: np.ndarray, by_chance: np.ndarray, share: float) -> bool:
    """Return whether the mean distance is significantly below chance, and below a `share` of it."""
    if not (len(distances) and len(by_chance)):
        return False
    standard_error = by_chance.std() / math.sqrt(len(distances))
    limit = min(share * by_chance.mean(), by_chance.mean() - _DEVIATIONS * standard_error)
    return bool(distances.mean() < limit)


def label_distances(labels: EncodedLabels, rows: np.ndarray, lag: int = 1) -> np.ndarray:
    """Return how much the labels of those `rows` differ that are `lag` places apart."""
    steps = np.abs(labels.numbers[rows[lag:]] - labels.numbers[rows[:-lag]])
    are_ordered = labels.labels_are == "numbers"  # The classes are quantile bins.
    return np.asarray(steps if are_ordered else steps > 0)


@dataclass(frozen=True)
class ColumnSample:
    """Some rows of a table, in random order.

    Attributes:
        columns: the whole feature columns.
        labels: the labels of all rows.
        rows: the numbers of the sampled rows.
        values: each feature's values in those rows.
    """

    columns: Mapping[str, pa.ChunkedArray]
    labels: EncodedLabels
    rows: np.ndarray
    values: dict[str, np.ndarray]

    @staticmethod
    def of(
        columns: Mapping[str, pa.ChunkedArray],
        labels: EncodedLabels,
        total: int,
        copies: np.ndarray | None,
    ) -> ColumnSample:
        """Sample distinct rows, because `copies` would make every column look like an ID."""
        rows = example_rows(total, len(columns))
        if copies is not None:
            _, first = np.unique(copies[rows], return_index=True)
            rows = rows[np.sort(first)]
        return ColumnSample(columns, labels, rows, _sampled(columns, rows))
