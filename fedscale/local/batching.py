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

from fedscale.core import seeds
from fedscale.core.part import RunSettings, Step
from fedscale.core.steps.position import seed_round
from fedscale.local.base import Local
from fedscale.local.epochs import epoch_size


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
        generators: Iterator[np.random.Generator] | None,
        limits: np.ndarray | None = None,
        learner: Any = None,
    ) -> None:
        """Shuffle each client's sample indices once per epoch, using its own generator, if any."""
        # `rows` has each client's sample indices, `active` masks the clients that train, and
        # `limits` has each client's maximum number of steps.
        rows = list(rows)
        sizes = np.fromiter(map(len, rows), np.int64, len(rows))
        used = epoch_size(local, sizes, learner)
        steps_per_epoch = (used + local.batch_size - 1) // local.batch_size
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
        self.samples = int((whole_epochs * used + partial_epoch_steps * local.batch_size).sum())

        # `_shuffled` holds one permutation of a client's indices for each of its epochs, including
        # a partial one. All epochs of the first client come first, then those of the second.
        epochs = np.where(partial_epoch_steps > 0, whole_epochs + 1, whole_epochs)
        lengths = epochs * sizes
        self._shuffled = np.empty(lengths.sum(), np.int64)
        start = 0
        rngs = generators or [None] * len(rows)
        for indices, epoch_count, rng in zip(rows, epochs.tolist(), rngs, strict=True):
            for _ in range(epoch_count):
                epoch = self._shuffled[start : start + len(indices)]
                epoch[:] = indices
                if rng is not None:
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
            num_unfinished = np.count_nonzero(self.steps > step)
            # The following arrays have one value for each client that is still training.
            offsets = self._offsets[:num_unfinished]
            sizes = self._sizes[:num_unfinished]
            epoch, batch_in_epoch = np.divmod(step, self._steps_per_epoch[:num_unfinished])
            consumed = batch_in_epoch * self._batch_size  # the samples already used in this epoch
            batch_sizes = np.minimum(self._batch_size, sizes - consumed)

            # Each client's mini-batch is a slice of `_shuffled`. To gather all slices at once, each
            # position in the result is shifted to its position in `_shuffled`. For example, with
            # the source starts [10, 20] and the sizes [2, 3], the result starts are [0, 2], and
            # the positions are [0, 1, 2, 3, 4] + [10, 10, 18, 18, 18] = [10, 11, 20, 21, 22].
            source_starts = offsets + epoch * sizes + consumed
            result_starts = batch_sizes.cumsum() - batch_sizes
            shifts = source_starts - result_starts
            positions = np.arange(batch_sizes.sum()) + shifts.repeat(batch_sizes)
            yield self._shuffled[positions], batch_sizes.tolist()


def current_batch(
    run: RunSettings,
    step: Step,
    client: int,
    size: int,
    orders: dict[int, tuple[int, np.ndarray]],
    learner: Any = None,
) -> np.ndarray:
    """Return a client's current mini-batch, in a protocol that mixes after every mini-batch.

    The result holds positions among the client's `size` samples, which are shuffled once per epoch.
    The caller keeps the cache `orders` between calls. It maps each client to the key of its current
    epoch and the order of its samples in that epoch.
    """
    batch_size = run.local.batch_size
    steps_per_epoch = max(1, math.ceil(epoch_size(run.local, size, learner) / batch_size))
    # `_position.batch` is the number of the mini-batch within the round, from 1.
    epoch, batch = divmod(step._position.batch - 1, steps_per_epoch)
    epoch_key = seed_round(step.round, epoch)  # One number identifies the round and the epoch.
    starts_new_epoch = client not in orders or orders[client][0] != epoch_key
    if starts_new_epoch:
        rng = seeds.stream(run.seed, "batches", epoch_key, client)
        orders[client] = epoch_key, rng.permutation(size)
    _, order = orders[client]
    return order[batch * batch_size : (batch + 1) * batch_size]


def client_streams(
    seed: int, purpose: str, round: int, clients: Sequence[int]
) -> Iterator[np.random.Generator]:
    """Yield one seeded random generator per client."""
    for client in clients:
        yield seeds.stream(seed, purpose, round, int(client))
