"""Each client's sample-level privacy budget under DP-SGD.

The clients of every round follow from the seed. The accountant therefore needs no checkpoint: after
a crash, it counts the earlier rounds again.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from fedscale.local.poisson import PoissonSampling
from fedscale.updates import accounting
from fedscale.updates.gaussian_steps import GaussianSteps
from fedscale.updates.training_rounds import rounds_per_client, training_clients


class SampleAccountant:
    """Counts the noisy steps of all clients, round by round.

    Attributes:
        round: the last round that has been counted.
        multipliers: each client's noise multiplier.
        steps: each client's steps so far.
        largest_epsilon: the largest ε of any client so far; NaN in a run without noise.
    """

    def __init__(
        self, run: Any, sizes: np.ndarray, earlier: tuple[tuple[GaussianSteps, ...], ...] = ()
    ) -> None:
        """Start before round 1. Every ε includes the steps of the `earlier` runs."""
        self.run = run
        self._sizes = sizes
        self._earlier = earlier
        self.sampling = PoissonSampling.of(run.local, sizes)
        self.multipliers = run.privacy._multipliers(run, self.sampling, range(len(sizes)))
        self.round = 0
        self.steps = np.zeros(len(sizes), np.int64)
        self._has_noise = bool(self.multipliers.any())
        self.largest_epsilon = 0.0 if self._has_noise else math.nan

    def advance(self) -> int:
        """Count the next round, and return the number of steps that all its clients take."""
        self.round += 1
        ids = training_clients(self.run, self.round)
        new_steps = self.sampling.steps_per_round[ids]
        self.steps[ids] += new_steps
        epsilons = [self.epsilon(client) for client in self._most_exposed(ids, self.steps)]
        self.largest_epsilon = max([self.largest_epsilon, *epsilons])
        return int(new_steps.sum())

    def planned_steps(self) -> tuple[GaussianSteps, ...]:
        """Return the whole run's steps of the clients that may spend most; () without noise."""
        if not self._has_noise:
            return ()
        steps = self.sampling.steps_per_round * rounds_per_client(self.run)
        clients = self._most_exposed(np.flatnonzero(steps), steps)
        return tuple(self._steps_of(client, steps) for client in clients)

    def _steps_of(self, client: int, steps: np.ndarray) -> GaussianSteps:
        noise = float(self.multipliers[client])
        return GaussianSteps(noise, float(self.sampling.rates[client]), int(steps[client]))

    def _most_exposed(self, ids: np.ndarray, steps: np.ndarray) -> np.ndarray:
        """Return the client with the most steps for each sampling rate and noise multiplier."""
        by_steps = ids[np.argsort(-steps[ids])]
        pairs = np.column_stack([self.sampling.rates[by_steps], self.multipliers[by_steps]])
        _, first_of_pair = np.unique(pairs, axis=0, return_index=True)
        clients: np.ndarray = by_steps[first_of_pair]
        return clients

    def epsilon(self, client: int) -> float:
        """Return the ε that a client has spent so far, or NaN in a run without noise."""
        if not self._has_noise:
            return math.nan
        has_earlier_steps = self._earlier and self._sizes[client]
        if not (self.steps[client] or has_earlier_steps):
            return 0.0
        own = self._steps_of(client, self.steps)
        return accounting.composed_epsilon(own, self._earlier, self.run.privacy.delta)
