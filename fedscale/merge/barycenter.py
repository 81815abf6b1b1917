"""Aggregate prompts by their Wasserstein barycenter, using the POT optimal transport library.

Each client trains a set of prompt vectors, whose order has no meaning. The barycenter is the set
with the lowest weighted transport cost to the senders' sets, so it needs no common order. The
solver finds only a local minimum, which can cost more than the index-wise mean; see `matched.py`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Annotated, ClassVar

import numpy as np
from pydantic import Field

from fedscale.core.lazy import torch
from fedscale.core.part import Near, NotNegative, RunSettings
from fedscale.core.payload import Payload
from fedscale.merge.base import Merge, require_prompts

SINKHORN_STEPS = 100
"""The most Sinkhorn iterations per transport plan."""
_TOLERATED_MASS = 0.01
"""The share of one prompt's mass that the plans may misplace without a warning."""


# In the docstring, `ot` refers to another aggregation rule, `merge.name=ot`.
class Barycenter(Merge):
    """Aggregate prompts by their balanced Wasserstein barycenter, and heads by the weighted mean.

    This rule is not part of the D-FROST paper. Unlike `ot`, it fixes both marginals, so that every
    aggregated prompt receives the same mass from a sender, and it uses the aggregation weights.
    """

    key: ClassVar[str] = "barycenter"

    epsilon: NotNegative = 0.0
    """Entropic regularization ε for the cost ‖z − φ‖²/2; 0 computes exact transport plans."""
    steps: Annotated[int, Field(ge=1, le=100_000)] = 20
    """Maximum number of iterations, each of which updates the transport plans and the prompts."""

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError unless the run trains prompts, with a server or by gossip."""
        require_prompts(self, run, server=True)

    def merge(self, neighbourhood: Near) -> Payload:
        """Aggregate the prompt sets that a client or server receives by Wasserstein barycenter.

        The solver starts from the client's own prompts or, on a server, from the first sender's.
        """

        def solve(sets: np.ndarray, weights: np.ndarray) -> np.ndarray:
            prompts = barycenter(sets, weights, self.epsilon, self.steps)
            if self.epsilon and _misplaces_mass(prompts, sets, weights):
                neighbourhood._warnings.add(
                    f"merge.epsilon={self.epsilon:g}: Sinkhorn's algorithm did not converge in "
                    f"{SINKHORN_STEPS} iterations, so the prompts are not the barycenter; increase "
                    "merge.epsilon, or set it to 0 for exact transport"
                )
            return prompts

        return merge_each_neighbourhood(neighbourhood, solve)


def _misplaces_mass(prompts: np.ndarray, sets: np.ndarray, weights: np.ndarray) -> bool:
    """Return whether the barycenter `prompts` of `sets` comes from plans that are not balanced.

    A balanced plan keeps the mass of every prompt, so the barycenter has the mean of the sets.
    Moving the whole mass of one of n prompts shifts that mean by about 1/n of their spread.
    """
    if not np.isfinite(prompts).all():  # The engine reports that the run has diverged.
        return False
    set_means = sets.mean(1)
    shift = np.linalg.norm(prompts.mean(0) - weights @ set_means)
    spread = weights @ np.linalg.norm(sets - set_means[:, None], axis=2).mean(1)
    rounding = 1e-6 * np.linalg.norm(set_means)  # It matters if the prompts of a set are equal.
    return bool(shift > _TOLERATED_MASS * spread / len(prompts) + rounding)


def merge_each_neighbourhood(
    neighbourhood: Near, solve: Callable[[np.ndarray, np.ndarray], np.ndarray]
) -> Payload:
    """Give each receiver the prompts that `solve` computes from its senders' sets and weights."""
    # If no client trains in a server's round, all still hold the server's last result.
    if neighbourhood.run.regime.server and not neighbourhood.step.train:
        return Payload(prompts=neighbourhood.before["prompts"])
    # `prompts` is (senders, n, d), and `neighbourhood.weights` is (receivers, senders).
    prompts = neighbourhood.received["prompts"]
    merged = []
    for place in range(len(neighbourhood.ids)):  # `ids` lists the receivers.
        # These senders have a non-zero weight. In gossip, the receiver itself comes first.
        senders = neighbourhood.sender_indices(place)
        sets = prompts[senders].double().cpu()
        weights = neighbourhood.weights[place, senders].cpu()
        merged.append(solve(sets.numpy(), weights.numpy()))
    return Payload(prompts=torch.from_numpy(np.stack(merged)).to(prompts))


def barycenter(sets: np.ndarray, weights: np.ndarray, epsilon: float, steps: int) -> np.ndarray:
    """Return the Wasserstein barycenter of several equally large sets of prompts.

    The result is another set of n prompts of dimension d. The solver starts from the first set.

    Args:
        sets: (sets, n, d) prompts. A single set is returned unchanged.
        weights: one weight per set, summing to 1.
        epsilon: the strength of the entropic regularization.
        steps: the number of barycenter iterations.
    """
    import ot  # This is the POT library.

    # POT is not given non-finite prompts. Their mean is non-finite too, so the engine then reports
    # that the run has diverged.
    if len(sets) == 1 or not np.isfinite(sets).all():
        return sets.mean(0)
    # Each set is a distribution that puts the same mass on each of its n prompts.
    locations = list(sets)
    masses = [ot.unif(sets.shape[1])] * len(sets)
    initial = sets[0]
    if not epsilon:
        return ot.lp.free_support_barycenter(
            locations, masses, initial, weights=weights, numItermax=steps
        )
    return ot.bregman.free_support_sinkhorn_barycenter(
        locations,
        masses,
        initial,
        reg=2 * epsilon,  # POT's cost is the squared distance, without the factor ½.
        weights=weights,
        numItermax=steps,
        numInnerItermax=SINKHORN_STEPS,
        method="sinkhorn_log",  # The default method underflows at a small ε.
        warn=False,  # POT warns about errors from 1e-9 on; see `_misplaces_mass`.
    )
