"""Build the list of updates that an `aggregate` hook gets, and examine what the hook does with it.

An update is the dict that a sender's `client_update` hook has returned. The argument `runner` is
the object that calls the algorithm's hooks and knows the run's settings.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np

from fedscale.algorithms._runtime import declarations
from fedscale.algorithms._runtime.parties import Update
from fedscale.engine._algorithms.runner import AlgorithmRunner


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
        # With privacy, everything that is sent must be protected. The number of samples is not
        # protected, so the receiver gets 1 instead.
        num_samples = 1 if runner.protects_whole_message else int(samples[sender])
        updates.append(Update(items, sender, num_samples, weight / total_weight, staleness))
    return updates


def model_updates(updates: list[Update]) -> list[Update]:
    """Return the updates that the default aggregation uses, in the order in which it adds them."""
    # `updates` is the list that a custom `aggregate` hook has passed to `super().aggregate()`.
    if not all(isinstance(update, Update) for update in updates):
        raise TypeError("super().aggregate() needs the received updates; change them in place")
    with_model = [update for update in updates if "model" in update]
    return sorted(with_model, key=lambda update: update.client_id)


def weights_of(updates: list[Update]) -> dict[int, float]:
    """Return the weight of each sender."""
    return {update.client_id: update.weight for update in updates}


def replaces_weights(
    runner: AlgorithmRunner, given: dict[int, float], applied: list[dict[int, float]]
) -> bool:
    """Return whether a gossip client's `aggregate` hook has replaced the graph's mixing weights.

    If it has, the results omit the column `rho`, which says how fast the graph's weights mix.

    Args:
        runner: the object that has called the hook.
        given: the weight of each sender in the updates that the hook received.
        applied: the weight of each sender in each of the hook's calls of `super().aggregate()`.
    """
    if runner.run.regime.server:  # There is no graph.
        return False
    # Only an algorithm that declares its protocol, as in `protocol = "gossip"`, is judged. One that
    # declares none may have been written for an earlier release, so its results keep `rho`.
    if not runner.has_protocol:
        return False
    if applied:
        # The hook has called `super().aggregate()`, but it may first have left out some updates or
        # changed their weights.
        return any(weights != given for weights in applied)
    # The hook has mixed the models by itself, so the weights that it used cannot be observed. They
    # are inferred from its code: to use the graph's weights, it would have to read `update.weight`.
    # `declarations.referenced_names` returns all attribute and global names in the algorithm's
    # methods. If "weight" is missing from them, the hook must have used weights of its own.
    algorithm_class: type = type(runner.algorithm)
    names_in_code = declarations.referenced_names(algorithm_class)
    return "weight" not in names_in_code
