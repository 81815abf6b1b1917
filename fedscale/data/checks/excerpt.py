"""A part of a dataset's training samples that is small enough for the quick model."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.core.containers.slicing import batch_slices
from fedscale.data.checks.quick_model import QuickModel, standardized
from fedscale.data.custom.labels import EncodedLabels
from fedscale.data.custom.tables.column_sample import as_numbers
from fedscale.data.custom.tables.frame import is_string
from fedscale.data.custom.text.texts import Texts

if TYPE_CHECKING:
    import pyarrow as pa

MODEL_ROWS = 1200
"""The number of samples on which the quick model is scored."""
_WINDOWS = 40
_MAX_INPUTS = 256
_MAX_TARGETS = 32
_READ_AT_ONCE = 32


def windows(total: int, size: int) -> np.ndarray:
    """Return at most `size` of `total` positions, in evenly spaced runs of consecutive ones."""
    if total <= size:
        return np.arange(total)
    length = size // _WINDOWS
    starts = np.linspace(0, total - length, _WINDOWS).astype(np.int64)
    return (starts[:, None] + np.arange(length)).ravel()


def quick_model(
    samples: Any, labels: EncodedLabels, rows: np.ndarray, groups: np.ndarray | None
) -> QuickModel:
    """Return the model of the sorted `rows`, given the `groups` that every split keeps whole.

    `samples` are the converted samples, or a table's feature columns by name.
    """
    if isinstance(samples, Mapping):
        columns = list(samples.values())[:: 1 + len(samples) // _MAX_INPUTS]
        encoded = [_encoded(column.take(rows)) for column in columns]
        inputs = np.column_stack([np.zeros(len(rows)), *encoded])
    elif isinstance(samples, Texts):
        inputs = np.stack([_word_counts(samples[row]) for row in rows.tolist()])
    else:
        inputs = standardized(some_values(samples, rows, _MAX_INPUTS))
    return QuickModel(inputs, _targets(labels, rows), rows if groups is None else groups[rows])


def some_values(array: Any, rows: np.ndarray, count: int) -> np.ndarray:
    """Return the same `count` random values of each of the samples `rows`, or all of them."""
    size = int(np.prod(array.shape[1:]))
    chosen = np.sort(np.random.default_rng(0).choice(size, min(size, count), replace=False))
    batches = (array[rows[batch]] for batch in batch_slices(len(rows), _READ_AT_ONCE))
    return np.concatenate([batch.reshape(len(batch), -1)[:, chosen] for batch in batches])


def _encoded(column: pa.ChunkedArray) -> np.ndarray:
    values = as_numbers(column)
    if is_string(column):
        return _indicators(np.unique(values, return_inverse=True)[1])
    return standardized(values[:, None])


def _indicators(codes: np.ndarray) -> np.ndarray:
    """Return one-hot vectors or, for many codes, random ones that are as far apart."""
    count = codes.max() + 1
    if count <= _MAX_TARGETS:
        return np.asarray(np.eye(count)[codes])
    vectors = np.random.default_rng(0).normal(size=(count, _MAX_TARGETS)) / np.sqrt(_MAX_TARGETS)
    return np.asarray(vectors[codes])


def _word_counts(text: str) -> np.ndarray:
    """Return the hashed words of a text's beginning, as a vector of length 1."""
    words = set(text[:1000].lower().encode(errors="replace").split())
    buckets = np.array([zlib.crc32(word) % _MAX_INPUTS for word in words], np.int64)
    counts = np.bincount(buckets, minlength=_MAX_INPUTS)
    return np.asarray(counts / max(float(np.linalg.norm(counts)), 1))


def _targets(labels: EncodedLabels, rows: np.ndarray) -> np.ndarray:
    if labels.targets is None:
        return _indicators(np.unique(labels.numbers[rows], return_inverse=True)[1])
    return standardized(some_values(labels.targets, rows, _MAX_TARGETS))
