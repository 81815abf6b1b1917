"""Split the samples of many clients into shuffled mini-batches with vectorized operations.

`BatchSchedule` plans a whole round. With a batch size of 2 and one epoch, clients of 3 and 2
samples give the batch sizes [2, 2] in the first step and [1] in the second. `current_batch` serves
protocols that mix after every mini-batch, and `client_streams` creates the generators for
shuffling.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import chain
from typing import Any, NamedTuple

import numpy as np

from fedscale.core import seeds
from fedscale.core.lazy import torch
from fedscale.core.part import RunSettings, Step
from fedscale.core.steps.position import seed_round
from fedscale.data.sampling import Sampling
from fedscale.local.base import Local
from fedscale.local.epochs import epoch_size


class PlannedBatch(NamedTuple):
    """The mini-batches that consecutive clients take in one step.

    Attributes:
        rows: their sample indices, concatenated.
        counts: each client's batch size.
        first_client: the position of the first of these clients in the schedule's `order`.
        device_rows: `rows` on the device, if they have been uploaded.
    """

    rows: np.ndarray
    counts: list[int]
    first_client: int = 0
    device_rows: torch.Tensor | None = None


class BatchSchedule:
    """The shuffled mini-batches of a group of C clients for one round of local training.

    The result equals calling `cohort.batches` for each client separately.

    Attributes:
        steps: (C,) number of mini-batches per client; 0 for inactive and empty clients.
        order: (C,) client positions, sorted by decreasing number of steps.
        largest: number of samples in the longest epoch.
        samples: total size of all clients' mini-batches.
        announce: if set, it is told all batches before the first one is used, to load them ahead.
    """

    announce: Callable[[Iterable[PlannedBatch]], None] | None = None

    def __init__(
        self,
        rows: Sequence[np.ndarray],
        active: np.ndarray,
        local: Local,
        generators: Iterator[np.random.Generator] | None,
        limits: np.ndarray | None = None,
        learner: Any = None,
        *,
        samplings: Sequence[Sampling] | None = None,
    ) -> None:
        """Shuffle each client's sample indices once per epoch, using its own generator, if any.

        With `samplings`, each client draws its epochs as its `Sampling` says instead.
        """
        # `rows` has each client's sample indices, `active` masks the clients that train, and
        # `limits` has each client's maximum number of steps.
        rows = list(rows)
        if samplings is None:
            sizes = np.fromiter(map(len, rows), np.int64, len(rows))
        else:
            sizes = np.array([sampling.epoch_length for sampling in samplings], np.int64)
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

        # `_shuffled` holds a permutation or draw of a client's indices for each epoch, including
        # a partial one. All epochs of the first client come first, then those of the second.
        epochs = np.where(partial_epoch_steps > 0, whole_epochs + 1, whole_epochs)
        lengths = epochs * sizes
        self._shuffled = np.empty(lengths.sum(), np.int64)
        start = 0
        rngs = generators or [None] * len(rows)
        clients = zip(rows, sizes.tolist(), epochs.tolist(), rngs, strict=True)
        for position, (indices, size, epoch_count, rng) in enumerate(clients):
            for _ in range(epoch_count):
                epoch = self._shuffled[start : start + size]
                start += size
                if samplings is not None:
                    assert rng is not None
                    epoch[:] = indices[samplings[position].draw(rng)]
                    continue
                epoch[:] = indices
                if rng is not None:
                    rng.shuffle(epoch)
        self._batch_size = local.batch_size
        offsets = lengths.cumsum() - lengths  # where each client starts in `_shuffled`

        self._offsets = offsets
        self._sizes = sizes
        self._steps_per_epoch = steps_per_epoch

    def _locate(self, clients: np.ndarray, steps: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Return where in `_shuffled` the batch of each client and step starts, and its size."""
        sizes = self._sizes[clients]
        epochs, batches = np.divmod(steps, self._steps_per_epoch[clients])
        consumed = batches * self._batch_size  # the samples already used in this epoch
        starts = self._offsets[clients] + epochs * sizes + consumed
        return starts, np.minimum(self._batch_size, sizes - consumed)

    def tiles(
        self, tile_size: int, device: torch.device
    ) -> Iterator[tuple[range, Iterator[PlannedBatch]]]:
        """Yield each tile's positions in `order`, and the batches of its steps.

        Clients without steps are in no tile. The whole plan reaches `device` in one copy.
        """
        steps = self.steps[self.order]
        steps = steps[steps > 0]
        # These arrays have one item per mini-batch, sorted by tile, then by step and by client.
        position = np.arange(len(steps)).repeat(steps)
        step = _ranges(np.zeros_like(steps), steps)
        by_tile = np.lexsort((step, position // tile_size))
        starts, sizes = self._locate(self.order[position[by_tile]], step[by_tile])
        rows = self._shuffled[_ranges(starts, sizes)]
        index = torch.from_numpy(rows).to(device, non_blocking=True)
        all_counts = sizes.tolist()
        row_bounds = [0, *sizes.cumsum().tolist()]

        def batches(tile: range) -> Iterator[PlannedBatch]:
            own_steps = steps[tile.start : tile.stop].tolist()
            first = int(steps[: tile.start].sum())  # the earlier tiles' number of mini-batches
            for number in range(own_steps[0]):
                while own_steps[-1] == number:  # The last client has finished.
                    own_steps.pop()
                stop = first + len(own_steps)
                samples = slice(row_bounds[first], row_bounds[stop])
                counts = all_counts[first:stop]
                yield PlannedBatch(rows[samples], counts, tile.start, index[samples])
                first = stop

        tile_starts = range(0, len(steps), tile_size)
        tiles = [range(start, min(start + tile_size, len(steps))) for start in tile_starts]
        if self.announce:
            self.announce(chain.from_iterable(map(batches, tiles)))
        for tile in tiles:
            yield tile, batches(tile)


def _ranges(starts: np.ndarray, sizes: np.ndarray) -> np.ndarray:
    """Concatenate ranges: the starts [10, 20] and the sizes [2, 3] give [10, 11, 20, 21, 22]."""
    result_starts = sizes.cumsum() - sizes
    ranges: np.ndarray = (starts - result_starts).repeat(sizes)
    ranges += np.arange(len(ranges))
    return ranges


def current_batch(
    run: RunSettings,
    step: Step,
    client: int,
    size: int,
    orders: dict[int, tuple[int, np.ndarray]],
    learner: Any = None,
    *,
    sampling: Sampling | None = None,
) -> np.ndarray:
    """Return a client's current mini-batch, in a protocol that mixes after every mini-batch.

    The result holds positions among the client's `size` samples, which are shuffled, or drawn by
    `sampling`, once per epoch. The caller keeps the cache `orders` between calls. It maps each
    client to the key of its current epoch and the order of its samples in that epoch.
    """
    length = size if sampling is None else sampling.epoch_length
    batch_size = run.local.batch_size
    steps_per_epoch = max(1, math.ceil(epoch_size(run.local, length, learner) / batch_size))
    # `_position.batch` is the number of the mini-batch within the round, from 1.
    epoch, batch = divmod(step._position.batch - 1, steps_per_epoch)
    epoch_key = seed_round(step.round, epoch)  # One number identifies the round and the epoch.
    starts_new_epoch = client not in orders or orders[client][0] != epoch_key
    if starts_new_epoch:
        rng = seeds.stream(run.seed, "batches", epoch_key, client)
        orders[client] = (
            epoch_key,
            rng.permutation(size) if sampling is None else sampling.draw(rng),
        )
    _, order = orders[client]
    return order[batch * batch_size : (batch + 1) * batch_size]


def client_streams(
    seed: int, purpose: str, round: int, clients: Sequence[int]
) -> Iterator[np.random.Generator]:
    """Yield one seeded random generator per client."""
    for client in clients:
        yield seeds.stream(seed, purpose, round, int(client))
