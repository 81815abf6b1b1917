"""The Poisson mini-batches of DP-SGD.

As in Opacus, a client whose epoch has k mini-batches includes each sample in each of them with the
probability 1 / k. It thus takes as many steps as without privacy, on as many samples on average.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

import numpy as np

from fedscale.core.part import RunSettings
from fedscale.local.base import Local
from fedscale.local.batching import BatchSchedule
from fedscale.local.epochs import epoch_size


def uses_dp_sgd(run: RunSettings) -> bool:
    """Return whether a run has sample-level privacy."""
    return run.privacy is not None and run.privacy._is_sample_level


def hides_sample_counts(run: RunSettings) -> bool:
    """Return whether client-level privacy forbids weights that depend on the clients' sizes."""
    return run.privacy is not None and not run.privacy._is_sample_level


class PoissonSampling(NamedTuple):
    """How clients sample their data, with one value per client; both training and ε follow it."""

    rates: np.ndarray
    steps_per_round: np.ndarray
    expected_batch_sizes: np.ndarray
    """Rounded down, as in Opacus."""

    @classmethod
    def of(cls, local: Local, sizes: np.ndarray) -> PoissonSampling:
        """Return the sampling of clients that have `sizes` samples."""
        steps_per_epoch = (epoch_size(local, sizes) + local.batch_size - 1) // local.batch_size
        steps = steps_per_epoch * local.epochs
        if local.steps:
            steps = np.minimum(steps, local.steps)
        divisor = steps_per_epoch.clip(min=1)  # A client may have no samples.
        return cls(1 / divisor, steps, sizes // divisor)


class PoissonSchedule(BatchSchedule):
    """One round of Poisson mini-batches, any of which may be empty.

    Attributes:
        sampling: the clients' sampling rates and expected batch sizes.
        drawn: (C,) total size of each client's mini-batches.
    """

    def __init__(
        self,
        rows: Sequence[np.ndarray],
        active: np.ndarray,
        local: Local,
        generators: Iterable[np.random.Generator],
    ) -> None:
        """Draw the batches of each active client from its sample indices in `rows`."""
        sizes = np.fromiter(map(len, rows), np.int64, len(rows))
        self.sampling = PoissonSampling.of(local, sizes)
        self.steps = np.where(active, self.sampling.steps_per_round, 0)
        self.order = np.argsort(-self.steps, kind="stable")
        self.largest = int(sizes.max(initial=0))

        clients = zip(rows, self.sampling.rates, self.steps, generators, strict=True)
        by_client = [_draw_batches(*client) for client in clients]
        self.drawn = np.array([sum(map(len, batches)) for batches in by_client])
        self.samples = int(self.drawn.sum())
        batches = [batch for own_batches in by_client for batch in own_batches]
        self._shuffled = np.concatenate([np.empty(0, np.int64), *batches])
        self._batch_sizes = np.fromiter(map(len, batches), np.int64, len(batches))

    def _locate(self, clients: np.ndarray, steps: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        first_batches = self.steps.cumsum() - self.steps
        batches = first_batches[clients] + steps
        starts = self._batch_sizes.cumsum() - self._batch_sizes
        return starts[batches], self._batch_sizes[batches]


def _draw_batches(
    indices: np.ndarray, rate: float, count: int, rng: np.random.Generator
) -> list[np.ndarray]:
    # A uniform subset of binomial size has the distribution of one coin flip per sample.
    batch_sizes = rng.binomial(len(indices), rate, count)
    return [rng.choice(indices, size, replace=False) for size in batch_sizes]
