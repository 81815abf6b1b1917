"""Build the list of updates that an `aggregate` hook gets, and examine what the hook does with it.

An update is the dict that a sender's `client_update` hook has returned. The argument `runner` is
the object that calls the algorithm's hooks and knows the run's settings.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from fedscale.algorithms.runtime.parties import Update
from fedscale.engine.algorithm.runner import AlgorithmRunner
from fedscale.local.poisson import hides_sample_counts


class Arrival(NamedTuple):
    """One sender's update as it reaches one receiver.

    Attributes:
        sender: the ID of the client that has sent the update.
        weight: the sender's mixing weight.
        items: the receiver's own copy of the update's dict, including any "model".
        staleness: in an asynchronous run, the server updates since the sender got its model.
    """

    sender: int
    weight: float
    items: dict[str, Any]
    staleness: int = 0


def as_updates(runner: AlgorithmRunner, arrivals: list[Arrival], receiver: int) -> list[Update]:
    """Return the list of updates that `aggregate` gets, with weights that sum to 1."""
    if not runner.run.regime.server:  # In gossip, the receiver's own update comes first.
        arrivals = sorted(arrivals, key=lambda arrival: arrival.sender != receiver)
    total_weight = float(np.add.reduce([arrival.weight for arrival in arrivals]))
    samples = runner.context.client_stats["samples"]
    updates = []
    for sender, weight, items, staleness in arrivals:
        # Client-level privacy does not protect the number of samples, so the receiver gets 1.
        num_samples = 1 if hides_sample_counts(runner.run) else int(samples[sender])
        updates.append(Update(items, sender, num_samples, weight / total_weight, staleness))
    return updates


def model_updates(updates: list[Update]) -> list[Update]:
    """Return the updates that the default aggregation uses, in the order in which it adds them."""
    # `updates` is the list that a custom `aggregate` hook has passed to `super().aggregate()`.
    if not all(isinstance(update, Update) for update in updates):
        raise TypeError("super().aggregate() needs the received updates; change them in place")
    with_model = [update for update in updates if "model" in update]
    return sorted(with_model, key=lambda update: update.client_id)


class MixingWeights:
    """Observes what one call of `aggregate` does with the weights of its updates.

    Attributes:
        given: the weight of each sender in the updates that the hook receives.
        applied: the weight of each sender in each of the hook's calls of `super().aggregate()`.
    """

    def __init__(self, updates: list[Update]) -> None:
        """Start observing, just before the hook is called."""
        self.given = _weights_of(updates)
        self.applied: list[dict[int, float]] = []
        self._earlier_reads = Update._weight_reads

    def record_default_aggregation(self, updates: list[Update]) -> None:
        """Note the updates that the hook has passed to `super().aggregate()`."""
        self.applied.append(_weights_of(updates))

    def were_replaced(self, runner: AlgorithmRunner) -> bool:
        """Return whether a gossip node has mixed with other weights than the graph's.

        If it has, the results omit the column `rho`, which says how fast the graph's weights mix.
        """
        if runner.run.regime.server:  # There is no graph.
            return False
        # Only an algorithm that declares its protocol, as in `protocol = "gossip"`, is judged. One
        # that declares none keeps `rho`.
        if not runner.has_protocol:
            return False
        if self.applied:  # The hook may have left out some updates or changed their weights.
            return any(weights != self.given for weights in self.applied)
        # The hook has mixed by itself. To use the graph's weights, it must read `update.weight`.
        has_neighbours = len(self.given) > 1
        return has_neighbours and Update._weight_reads == self._earlier_reads


def _weights_of(updates: list[Update]) -> dict[int, float]:
    return {update.client_id: update.weight for update in updates}
