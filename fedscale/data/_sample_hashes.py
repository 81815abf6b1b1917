"""Identify samples by 64-bit hashes of their inputs, and count those that a model has trained on.

A hash covers a sample's stored values, before standardization, rotation or augmentation. It does
not cover the label, the client or the sample's position in its dataset.
"""

from __future__ import annotations

import hashlib
import math
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from typing import NamedTuple

import numpy as np

from fedscale.data.catalogue import Split

_CHUNK_BYTES = 1 << 19
"""The size of the samples that are hashed at a time, which stay in the processor's cache."""
_DEVIATIONS = 4
"""By how many standard deviations a count of matches must exceed chance to prove an overlap."""


class Overlap(NamedTuple):
    """The samples of a set that equal training samples of a model."""

    matches: int
    total: int
    exceeds_chance: bool
    """Whether independent samples from the same distribution would not match so often."""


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
    for start in range(0, len(split), step):
        indices = start + np.flatnonzero(is_selected[start : start + step])
        for _, samples in stored.groups(indices):
            yield samples


def _hash_rows(samples: np.ndarray) -> np.ndarray:
    """Return the multilinear hash of each sample, to which trailing padding adds nothing."""
    rows = np.ascontiguousarray(samples).reshape(len(samples), -1)
    if rows.dtype == np.uint8:
        words = np.pad(rows, ((0, 0), (0, -rows.shape[1] % 4))).view(np.uint32)
    elif rows.dtype.kind == "f":
        words = np.add(rows, 0, dtype=np.float32).view(np.uint32)  # Adding 0 turns -0.0 into 0.0.
    else:  # Token IDs are padded with 0 or -1.
        words = np.maximum(rows, 0).astype(np.uint32)
    # Round numbers differ only in their high bits, which would affect too few bits of the sum.
    words ^= words >> 16
    hashes: np.ndarray = np.einsum("ij,j->i", words, _coefficients(words.shape[1]))
    return hashes


@lru_cache(maxsize=8)
def _coefficients(count: int) -> np.ndarray:
    """Return the start of a fixed pseudo-random sequence. Stored hashes depend on its values."""
    return np.frombuffer(hashlib.shake_128(b"fedscale samples").digest(8 * count), "<u8")


def overlap(trained: Sequence[np.ndarray], hashes: np.ndarray, dataset: Iterable[Split]) -> Overlap:
    """Compare samples with the training sets of a model. All arrays hold sorted hashes.

    A sample that repeats in the splits of its `dataset` counts only if the model has trained on
    more copies of it than lie outside `hashes`.
    """
    candidates = np.unique(np.concatenate([_shared(hashes, known) for known in trained]))
    if not len(candidates):
        return Overlap(0, len(hashes), exceeds_chance=False)
    copies = _count(hashes, candidates)
    trained_copies = np.max([_count(known, candidates) for known in trained], axis=0)
    all_copies = sum(_count(sorted_hashes(split), candidates) for split in dataset)
    other_copies = all_copies - copies
    matches = np.clip(trained_copies - other_copies, 0, copies)

    expected = len(hashes) * sum(map(_chance_of_match, trained))
    exceeds_chance = np.count_nonzero(matches) > expected + _DEVIATIONS * math.sqrt(expected)
    return Overlap(int(matches.sum()), len(hashes), bool(exceeds_chance))


def _shared(hashes: np.ndarray, known: np.ndarray) -> np.ndarray:
    nearest = known.take(known.searchsorted(hashes), mode="clip")
    shared: np.ndarray = hashes[nearest == hashes]
    return shared


def _count(hashes: np.ndarray, values: np.ndarray) -> np.ndarray:
    """Return how often each of `values` occurs in the sorted `hashes`."""
    counts: np.ndarray = hashes.searchsorted(values, "right") - hashes.searchsorted(values)
    return counts


def _chance_of_match(trained: np.ndarray) -> float:
    """Return an upper estimate of the probability that a new sample equals a training sample.

    The Good-Turing estimate is the share of training samples that equal another one.
    """
    equals_previous = np.pad(trained[1:] == trained[:-1], 1)
    repeated = np.count_nonzero(equals_previous[1:] | equals_previous[:-1])
    margin = _DEVIATIONS * math.sqrt(2 * repeated + 1)  # Repeated samples come at least in pairs.
    return float(repeated + margin) / len(trained)
