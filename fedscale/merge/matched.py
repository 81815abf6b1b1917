"""Aggregate prompts by matching each sender's set one to one, and averaging the matches.

This is the exact Wasserstein barycenter of `barycenter.py` from another start. Between equally
large sets an optimal plan is a permutation, so an assignment solver replaces the linear program.
"""

from __future__ import annotations

from typing import ClassVar, NamedTuple

import numpy as np

from fedscale.core.part import Near, RunSettings
from fedscale.core.payload import Payload
from fedscale.merge.barycenter import merge_each_neighbourhood
from fedscale.merge.base import Merge, require_prompts

MAX_STEPS = 20
"""The most alternations of matching and averaging from one start."""
RESTART_GAIN = 2
"""The factor by which another start must lower the transport cost to replace the mean's result."""


class MatchedMean(Merge):
    """Match the senders' prompts one to one, starting from their index-wise mean, then average.

    This rule is fedscale's variant, and not part of the D-FROST paper. Its transport cost never
    exceeds that of the mean. Heads get the weighted mean.
    """

    key: ClassVar[str] = "matched"

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError unless the run trains prompts, with a server or by gossip."""
        require_prompts(self, run, server=True)

    def merge(self, neighbourhood: Near) -> Payload:
        """Aggregate the prompt sets that each client or the server receives."""
        return merge_each_neighbourhood(neighbourhood, matched_mean)


class _Solution(NamedTuple):
    prompts: np.ndarray
    cost: float


def matched_mean(sets: np.ndarray, weights: np.ndarray) -> np.ndarray:
    """Return the weighted mean (n, d) of the prompt sets (senders, n, d), each in its best order.

    The weights sum to 1. The result is a local minimum of the weighted transport cost.
    """
    mean: np.ndarray = np.tensordot(weights, sets, 1)
    if not np.isfinite(mean).all():  # The engine then reports that the run has diverged.
        return mean
    solution = _alternate(sets, weights, mean, MAX_STEPS)
    # If half of the senders swap two prompts, the mean has their midpoint twice, from which the
    # alternation may not escape. Matching to one sender reveals this by a far lower cost.
    restart = _alternate(sets, weights, sets[0], steps=1)
    if RESTART_GAIN * restart.cost >= solution.cost:
        return solution.prompts
    (order,) = _best_orders(restart.prompts[None], mean)
    return _alternate(sets, weights, restart.prompts[order], MAX_STEPS).prompts


def _alternate(sets: np.ndarray, weights: np.ndarray, start: np.ndarray, steps: int) -> _Solution:
    """Match the sets to the prompts and average the matches, until the matching is stable."""
    senders = np.arange(len(sets))[:, None]
    prompts = start
    previous_orders = np.empty(0)
    for _ in range(steps):
        orders = _best_orders(sets, prompts)
        if np.array_equal(orders, previous_orders):
            break
        matches = sets[senders, orders]
        prompts = np.tensordot(weights, matches, 1)
        previous_orders = orders
    errors = matches - prompts
    costs = np.einsum("snd,snd->s", errors, errors)
    return _Solution(prompts, float(weights @ costs))


def _best_orders(sets: np.ndarray, prompts: np.ndarray) -> np.ndarray:
    """Return the order (senders, n) that brings each set closest to `prompts`."""
    from scipy.optimize import linear_sum_assignment

    # A permutation keeps the norms, so the least squared distance has the largest inner product.
    products = prompts @ sets.transpose(0, 2, 1)
    return np.stack([linear_sum_assignment(table, maximize=True)[1] for table in products])
