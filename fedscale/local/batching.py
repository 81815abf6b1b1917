"""Split the samples of many clients into shuffled mini-batches with vectorized operations.

`BatchSchedule` plans a whole round. With a batch size of 2 and one epoch, clients of 3 and 2
samples give the batch sizes [2, 2] in the first step and [1] in the second. `current_batch` serves
protocols that mix after every mini-batch, and `client_streams` creates the generators for
shuffling.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np
from numpy.random.bit_generator import ISeedSequence

from fedscale import seeds
from fedscale.local.base import Local
from fedscale.part import RunSettings, Step
from fedscale.steps._position import seed_round


class BatchSchedule:
    """The shuffled mini-batches of a group of C clients for one round of local training.

    The result equals calling `cohort.batches` for each client separately.

    Attributes:
        steps: (C,) number of mini-batches per client; 0 for inactive and empty clients.
        order: (C,) client positions, sorted by decreasing number of steps.
        largest: number of samples of the largest client.
        samples: total size of all clients' mini-batches.
    """

    def __init__(
        self,
        rows: Sequence[np.ndarray],
        active: np.ndarray,
        local: Local,
        generators: Iterator[np.random.Generator],
        limits: np.ndarray | None = None,
    ) -> None:
        """Shuffle each client's sample indices once per epoch, using its own generator."""
        # `rows` has each client's sample indices, `active` masks the clients that train, and
        # `limits` has each client's maximum number of steps.
        rows = list(rows)
        sizes = np.fromiter(map(len, rows), np.int64, len(rows))
        steps_per_epoch = (sizes + local.batch_size - 1) // local.batch_size
        steps = np.where(active, steps_per_epoch * local.epochs, 0)
        if limits is not None:  # Stragglers stop early.
            steps = np.minimum(steps, limits)
        if local.steps:  # A value of 0 means no limit.
            steps = np.minimum(steps, local.steps)
        self.steps = steps
        self.order = np.argsort(-steps, kind="stable")
        self.largest = int(sizes.max(initial=0))
        # With 5 samples and a batch size of 2, an epoch has 3 steps. A client with 4 steps then
        # trains for one whole epoch and 1 step of a partial epoch, on 5 + 2 samples.
        whole_epochs, partial_epoch_steps = np.divmod(steps, steps_per_epoch.clip(min=1))
        self.samples = int((whole_epochs * sizes + partial_epoch_steps * local.batch_size).sum())

        # `_shuffled` holds one permutation of a client's indices for each of its epochs, including
        # a partial one. All epochs of the first client come first, then those of the second.
        epochs = np.where(partial_epoch_steps > 0, whole_epochs + 1, whole_epochs)
        lengths = epochs * sizes
        self._shuffled = np.empty(lengths.sum(), np.int64)
        start = 0
        for indices, epoch_count, rng in zip(rows, epochs.tolist(), generators, strict=True):
            for _ in range(epoch_count):
                epoch = self._shuffled[start : start + len(indices)]
                epoch[:] = indices
                rng.shuffle(epoch)
                start += len(indices)
        self._batch_size = local.batch_size
        offsets = lengths.cumsum() - lengths  # where each client starts in `_shuffled`

        # The clients with the most steps come first in these arrays, so the clients that are still
        # training at any step are a prefix of each array.
        self._offsets = offsets[self.order]
        self._sizes = sizes[self.order]
        self._steps_per_epoch = steps_per_epoch[self.order]

    def __iter__(self) -> Iterator[tuple[np.ndarray, list[int]]]:
        """Yield (sample indices, batch size per client) for each local optimizer step.

        The clients' mini-batches are concatenated in the order given by `self.order`.
        """
        for step in range(self.steps.max(initial=0)):
            unfinished = np.count_nonzero(self.steps > step)
            # The following arrays have one value for each client that is still training.
            offsets = self._offsets[:unfinished]
            sizes = self._sizes[:unfinished]
            epoch, batch = np.divmod(step, self._steps_per_epoch[:unfinished])
            consumed = batch * self._batch_size  # the samples already used in this epoch
            counts = np.minimum(self._batch_size, sizes - consumed)

            # Each client's mini-batch is a slice of `_shuffled`. To gather all slices at once, each
            # position in the result is shifted to its position in `_shuffled`. For example, with
            # the source starts [10, 20] and the counts [2, 3], the result starts are [0, 2], and
            # the positions are [0, 1, 2, 3, 4] + [10, 10, 18, 18, 18] = [10, 11, 20, 21, 22].
            source_starts = offsets + epoch * sizes + consumed
            result_starts = counts.cumsum() - counts
            shifts = source_starts - result_starts
            positions = np.arange(counts.sum()) + shifts.repeat(counts)
            yield self._shuffled[positions], counts.tolist()


def current_batch(
    run: RunSettings, step: Step, client: int, size: int, orders: dict[int, tuple[int, np.ndarray]]
) -> np.ndarray:
    """Return a client's current mini-batch, in a protocol that mixes after every mini-batch.

    The result holds positions among the client's `size` samples, which are shuffled once per epoch.
    The caller keeps the cache `orders` between calls. It maps each client to the key of its current
    epoch and the order of its samples in that epoch.
    """
    batch_size = run.local.batch_size
    steps_per_epoch = max(1, math.ceil(size / batch_size))
    # `_position.batch` is the number of the mini-batch within the round, from 1.
    epoch, batch = divmod(step._position.batch - 1, steps_per_epoch)
    epoch_key = seed_round(step.round, epoch)  # One number identifies the round and the epoch.
    starts_new_epoch = client not in orders or orders[client][0] != epoch_key
    if starts_new_epoch:
        rng = seeds.stream(run.seed, "batches", epoch_key, client)
        orders[client] = epoch_key, rng.permutation(size)
    _, order = orders[client]
    return order[batch * batch_size : (batch + 1) * batch_size]


# The rest of this module reproduces NumPy's SeedSequence (numpy/random/bit_generator.pyx), which
# turns a seed and a key into the state of a generator in two stages:
#   1. It hashes the 32-bit words of the seed and the key, and mixes them into a pool of four words.
#   2. It hashes the words of the pool to get the state.
# The constants are NumPy's. The hash of each stage has an initial value and a multiplier.
_INPUT_HASH = 0x43B0D7E5, 0x931E8875
_OUTPUT_HASH = 0x8B51F9DD, 0x58F38DED
_MIX_LEFT = np.uint32(0xCA01F9DD)
_MIX_RIGHT = np.uint32(0x4973F715)
_POOL_WORDS = 4
_XOR_SHIFT = 16


def _hash(words: np.ndarray, initial: int, multiplier: int, skip: int) -> np.ndarray:
    """Apply the 32-bit hash of NumPy's SeedSequence to each column of `words`.

    NumPy's hash number n uses the constants c[n] and c[n + 1], where c[n] = initial · multiplier^n.
    `skip` is the number of earlier hashes in the same stage, so column j is hash number skip + j.
    """
    powers = range(skip, skip + words.shape[1] + 1)
    constants = np.array([initial * multiplier**n % 2**32 for n in powers], np.uint32)
    mixed = (words ^ constants[:-1]) * constants[1:]  # (word XOR c[n]) · c[n + 1]
    return mixed ^ (mixed >> _XOR_SHIFT)


class _PrecomputedSeed(ISeedSequence):
    """A replacement for NumPy's SeedSequence that gives a generator an already computed seed."""

    def __init__(self, state: np.ndarray) -> None:
        self.state = state

    def generate_state(self, n_words: int, dtype: object = np.uint32) -> np.ndarray:
        return self.state


def client_streams(
    seed: int, purpose: str, round: int, clients: Sequence[int]
) -> Iterator[np.random.Generator]:
    """Yield one seeded random generator per client, as `seeds.stream` would, but faster.

    Building one SeedSequence per client takes longer than training a small model. The client ID is
    the last word of the key, so NumPy hashes the common prefix once, and only the remaining steps
    of its algorithm are repeated here, for all clients at once.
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
    states = words.astype("<u4").view("<u8").astype(np.uint64)  # (clients, 4)
    for state in states:
        sequence: Any = _PrecomputedSeed(state)
        yield np.random.Generator(np.random.PCG64(sequence))
