"""Identify samples by 64-bit hashes of their inputs.

A hash covers a sample's stored values, before standardization, rotation or augmentation. It does
not cover the label, the client or the sample's position in its dataset.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from functools import lru_cache

import numpy as np

from fedscale.core.containers.slicing import batch_slices
from fedscale.data.catalogue import Split

_CHUNK_BYTES = 1 << 19
"""The size of the samples that are hashed at a time, which stay in the processor's cache."""
_EXAMINED_VALUES = 1 << 21
"""The number of values per split in which `near_copies` searches."""
_MIN_VALUES = 6
"""With fewer values per sample, one half may well be derived from the other."""


def sorted_hashes(split: Split, indices: np.ndarray | None = None) -> np.ndarray:
    """Return the sorted hashes of a split's samples, or only of those at `indices`."""
    is_selected = np.full(len(split), indices is None)
    if indices is not None:
        is_selected[indices] = True
    hashes = np.empty(np.count_nonzero(is_selected), np.uint64)
    start = 0
    for samples in _chunks(split, is_selected):
        hashes[start : start + len(samples)] = _hash_rows(samples)
        start += len(samples)
    hashes.sort()
    return hashes


def _chunks(split: Split, is_selected: np.ndarray) -> Iterator[np.ndarray]:
    """Yield copies of the selected samples as they are stored."""
    stored = Split(split.images, split.labels, split.domains, rows=split.rows)
    sample_bytes = max(array[:1].nbytes for array in split.images)
    step = max(1, _CHUNK_BYTES // max(1, sample_bytes))
    for rows in batch_slices(len(split), step):
        indices = rows.start + np.flatnonzero(is_selected[rows])
        for _, samples in stored.groups(indices):
            yield samples


def _hash_rows(samples: np.ndarray) -> np.ndarray:
    """Return the multilinear hash of each sample, to which trailing padding adds nothing."""
    rows = np.ascontiguousarray(samples).reshape(len(samples), -1)
    if rows.dtype == np.uint8:
        padding = -rows.shape[1] % 4
        words = (np.pad(rows, ((0, 0), (0, padding))) if padding else rows).view(np.uint32)
    elif rows.dtype.kind == "f":
        words = np.add(rows, 0, dtype=np.float32).view(np.uint32)  # Adding 0 turns -0.0 into 0.0.
    else:  # Token IDs are padded with 0 or -1.
        words = np.maximum(rows, 0).astype(np.uint32)
    # Round numbers differ only in their high bits, which would affect too few bits of the sum.
    mixed = words >> 16
    mixed ^= words
    hashes: np.ndarray = np.einsum("ij,j->i", mixed, _coefficients(words.shape[1]))
    return hashes


@lru_cache(maxsize=8)
def _coefficients(count: int) -> np.ndarray:
    """Return the start of a fixed pseudo-random sequence. Stored hashes depend on its values."""
    return np.frombuffer(hashlib.shake_128(b"fedscale samples").digest(8 * count), "<u8")


def byte_hashes(samples: np.ndarray) -> np.ndarray:
    """Return a hash of each sample's bytes, for comparisons within one dataset."""
    hashes = np.empty(len(samples), np.uint64)
    step = max(1, _CHUNK_BYTES // samples[:1].nbytes)
    for rows in batch_slices(len(samples), step):
        chunk = np.ascontiguousarray(samples[rows])
        hashes[rows] = _hash_rows(chunk.view(np.uint8))
    return hashes


def near_copies(splits: Sequence[Split]) -> tuple[int, int]:
    """Count the distinct samples that share half of their values with another, and all examined.

    Token sequences are not examined, because a few common phrases repeat without near copies.
    """
    hashes = [np.empty((0, 2), np.uint64)]
    for split in splits:
        first = split.images[0][:1]
        if first.dtype.kind == "i" or first.size < _MIN_VALUES:
            return 0, 0
        stride = max(1, len(split) * first.size // _EXAMINED_VALUES)
        for samples in _chunks(split, np.arange(len(split)) % stride == 0):
            rows = samples.reshape(len(samples), -1)
            hashes.append(np.stack([_hash_rows(rows[:, ::2]), _hash_rows(rows[:, 1::2])], axis=1))
    distinct = np.unique(np.concatenate(hashes), axis=0)
    is_near = np.zeros(len(distinct), bool)
    for half in distinct.T:
        _, inverse, counts = np.unique(half, return_inverse=True, return_counts=True)
        is_near |= counts[inverse] > 1
    return int(is_near.sum()), len(distinct)
