"""Sample hashes tell a leak from samples that merely repeat."""

import hashlib

import numpy as np
import pytest

from fedscale.data.catalogue import Split
from fedscale.data.checks.overlap import overlap
from fedscale.data.checks.sample_hashes import sorted_hashes


def split(samples):
    zeros = np.zeros(len(samples), np.int64)
    return Split((np.asarray(samples),), zeros, zeros)


def compare(saved, train, test):
    return overlap(
        [sorted_hashes(split(saved))], sorted_hashes(split(test)), map(split, (train, test))
    )


def test_the_stored_hash_is_fixed_and_ignores_padding():
    stream = hashlib.shake_128(b"fedscale samples").digest(16)
    first, second = (int.from_bytes(part, "little") for part in (stream[:8], stream[8:]))
    assert sorted_hashes(split([[5, 7, -1, 0]])).tolist() == [(5 * first + 7 * second) % 2**64]
    assert sorted_hashes(split([[1.0, -0.0]])).tolist() == [0x3F803F80 * first % 2**64]


def test_binary_rows_have_distinct_hashes():
    rows = (np.arange(2**16)[:, None] >> np.arange(16) & 1).astype(np.float32)
    assert len(np.unique(sorted_hashes(split(rows)))) == len(rows)


@pytest.mark.slow_except("50-3", "2000-3")
@pytest.mark.parametrize("values", [3, 100, 3_000, 100_000, 10**7])
@pytest.mark.parametrize("size", [50, 2_000])
def test_repeated_rows_are_no_evidence_of_a_leak(values, size):
    rng = np.random.default_rng(0)
    for _ in range(30):
        saved, train, test = (rng.integers(0, values, (rows, 1)) for rows in (size, 100, 500))
        assert not compare(saved, train, test).exceeds_chance
        assert not compare(saved, saved[::-1], test).matches
        assert compare(saved, saved[1:], saved[:1]).matches == 1
    if values > 10 * size:
        assert compare(saved, saved[20:], saved[:20]).exceeds_chance
