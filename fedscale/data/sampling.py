"""How a client draws its epochs if its samples come from a `DataLoader` with a random sampler.

A client runs the sampler on its own training samples, with their weights. Its epoch is shorter or
longer than its data by the same factor as the loader's: if the sampler draws 64 of 1,200 samples, a
client with 300 samples draws 16. Only training follows the sampler. Partitions, held-out sets,
label counts and aggregation weights count every sample once.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedscale.core.payload import ClientStats

EPOCH_LENGTH = "epoch_length"
"""The entry of `client_stats` with each client's draws per epoch. It exists only with a sampler."""


@dataclass(frozen=True, eq=False)
class Sampling:
    """The samplers' settings for each of N samples.

    Attributes:
        weights: (N,) positive weights, relative to those of the same loader.
        rates: (N,) the loader's draws per epoch, divided by its number of samples.
        replacement: (N,) whether the loader draws with replacement.
        loaders: (N,) the number of the sample's loader.
    """

    weights: np.ndarray
    rates: np.ndarray
    replacement: np.ndarray
    loaders: np.ndarray

    @staticmethod
    def of(weights: np.ndarray, rate: float = 1.0, replacement: bool = False) -> Sampling:
        """Return the sampling of one loader."""
        size = len(weights)
        loaders = np.zeros(size, np.int64)
        return Sampling(weights, np.full(size, rate), np.full(size, replacement), loaders)

    @staticmethod
    def join(parts: Sequence[Sampling | None], sizes: Sequence[int]) -> Sampling | None:
        """Concatenate the sampling of several datasets. One without a sampler is shuffled."""
        if all(part is None for part in parts):
            return None
        columns = []
        first_loader = 0
        for part, size in zip(parts, sizes, strict=True):
            own = Sampling.of(np.ones(size)) if part is None else part
            columns.append((own.weights, own.rates, own.replacement, first_loader + own.loaders))
            first_loader += own.loaders.max(initial=0) + 1
        return Sampling(*map(np.concatenate, zip(*columns, strict=True)))

    @property
    def arrays(self) -> tuple[np.ndarray, ...]:
        """The four attributes."""
        return self.weights, self.rates, self.replacement, self.loaders

    def __getitem__(self, rows: Any) -> Sampling:
        return Sampling(*(array[rows] for array in self.arrays))

    @property
    def epoch_length(self) -> int:
        """The number of draws per epoch, which is at least 1 if there are any samples."""
        return max(1, round(self.rates.sum())) if len(self.rates) else 0

    def draw(self, rng: np.random.Generator) -> np.ndarray:
        """Return the positions of one epoch's samples, in the order of training."""
        if not len(self.rates):
            return np.zeros(0, np.int64)
        by_loader = np.argsort(self.loaders, kind="stable")
        groups = np.split(by_loader, np.flatnonzero(np.diff(self.loaders[by_loader])) + 1)
        if len(groups) == 1:
            return self._draw_from_one_loader(self.epoch_length, rng)
        # A client has samples of several loaders if they are pooled or partitioned anew. The
        # loaders' shares are rounded at random, so that a share below one draw is not lost.
        ends = np.cumsum([self.rates[group].sum() for group in groups])
        ends = np.floor(ends / ends[-1] * self.epoch_length + rng.random()).astype(np.int64)
        counts = np.diff(ends, prepend=0).tolist()
        draws = [
            group[self[group]._draw_from_one_loader(count, rng)]
            for group, count in zip(groups, counts, strict=True)
            if count
        ]
        return rng.permutation(np.concatenate(draws))

    def _draw_from_one_loader(self, count: int, rng: np.random.Generator) -> np.ndarray:
        size = len(self.weights)
        probabilities = self.weights / self.weights.sum()
        if self.replacement[0]:
            return rng.choice(size, count, p=probabilities)
        # Like `RandomSampler`, a long epoch starts another pass once all samples have been drawn.
        lengths = [min(size, count - start) for start in range(0, count, size)]
        if np.ptp(self.weights) == 0:  # These are the batches of a client without a sampler.
            passes = [rng.permutation(size)[:length] for length in lengths]
        else:
            passes = [
                rng.choice(size, length, replace=False, p=probabilities) for length in lengths
            ]
        return np.concatenate(passes)


def epoch_lengths(client_stats: ClientStats) -> np.ndarray:
    """Return how many samples each client draws per epoch, before a last batch is dropped."""
    return client_stats.get(EPOCH_LENGTH, client_stats["samples"])
