"""Reproduce NumPy's SeedSequence (numpy/random/bit_generator.pyx) for many clients at once.

A SeedSequence turns a seed and a key into the state of a generator in two stages:

1. It hashes the 32-bit words of the seed and the key, and mixes them into a pool of four words.
2. It hashes the words of the pool to get the state.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import numpy as np
from numpy.random.bit_generator import ISeedSequence

from fedscale.core import seeds

# The constants are NumPy's. The hash of each stage has an initial value and a multiplier.
_INPUT_HASH = 0x43B0D7E5, 0x931E8875
_OUTPUT_HASH = 0x8B51F9DD, 0x58F38DED
_MIX_LEFT = np.uint32(0xCA01F9DD)
_MIX_RIGHT = np.uint32(0x4973F715)
_POOL_WORDS = 4
_XOR_SHIFT = 16


def generator_states(seed: int, purpose: str, round: int, clients: Sequence[int]) -> np.ndarray:
    """Return the state of each client's PCG64 generator, as (clients, 4) uint64.

    The client ID is the last word of the key, so NumPy hashes the common prefix once, and only the
    remaining steps of its algorithm are repeated here.
    """
    # The key is (purpose, round, client). NumPy runs stage 1 on all words before the client ID.
    prefix = np.random.SeedSequence(seed, spawn_key=(seeds.PURPOSES.index(purpose), round))
    # NumPy pads the seed to the size of its pool. The purpose and the round add one word each.
    seed_words = math.ceil(int(seed).bit_length() / 32)
    prefix_words = max(_POOL_WORDS, seed_words) + 2
    prefix_hashes = _POOL_WORDS * prefix_words  # Stage 1 computes four hashes per word.

    # Finish stage 1: hash the client ID four times, and mix each hash into one word of the pool.
    # The arrays have the shape (clients, 4).
    ids = np.asarray(clients, dtype=np.uint32)[:, None].repeat(_POOL_WORDS, axis=1)
    hashed_ids = _hash(ids, *_INPUT_HASH, skip=prefix_hashes)
    pool: np.ndarray = _MIX_LEFT * prefix.pool - _MIX_RIGHT * hashed_ids
    pool ^= pool >> _XOR_SHIFT

    # In stage 2, the generator PCG64 needs four 64-bit words. NumPy hashes the pool twice in a row
    # to get eight 32-bit words, and joins them in little-endian pairs.
    words = _hash(np.tile(pool, 2), *_OUTPUT_HASH, skip=0)  # (clients, 8)
    states: np.ndarray = words.astype("<u4").view("<u8").astype(np.uint64)  # (clients, 4)
    return states


def _hash(words: np.ndarray, initial: int, multiplier: int, skip: int) -> np.ndarray:
    """Apply the 32-bit hash of NumPy's SeedSequence to each column of `words`.

    NumPy's hash number n uses the constants c[n] and c[n + 1], where c[n] = initial · multiplier^n.
    `skip` is the number of earlier hashes in the same stage, so column j is hash number skip + j.
    """
    powers = range(skip, skip + words.shape[1] + 1)
    constants = np.array([initial * multiplier**n % 2**32 for n in powers], np.uint32)
    mixed = (words ^ constants[:-1]) * constants[1:]  # (word XOR c[n]) · c[n + 1]
    return mixed ^ (mixed >> _XOR_SHIFT)


class PrecomputedSeed(ISeedSequence):
    """A replacement for NumPy's SeedSequence that gives a generator an already computed seed."""

    def __init__(self, state: np.ndarray) -> None:
        self.state = state

    def generate_state(self, n_words: int, dtype: object = np.uint32) -> np.ndarray:
        """Return the precomputed state."""
        return self.state
