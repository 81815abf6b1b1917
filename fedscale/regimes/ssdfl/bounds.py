"""Compare a run with SSD-FL's convergence bounds (arXiv:2606.06687, Eqs. 28, 31 and 32).

The theorems assume one gradient step per training round, bounded gradient norms and fixed clusters.
The gradient norms, smoothness constants and losses are estimated, so the bounds are indicative
rather than guaranteed. A bound is recorded as null when its assumptions fail.

An SSD-FL cycle is a training phase, whose rounds (the paper's instances) mix models within each
cluster, followed by `tau_r` rounds of gossip over the whole graph. A gap is the Euclidean distance
of the clients' parameters from their mean. For each round, the engine calls `Bounds.surveys` before
it, runs `Bounds.watch` on a worker, and passes the result to `Bounds.columns`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from fedscale.local.optimizers import MOMENTUM
from fedscale.part import RunSettings, Step
from fedscale.payload import ClientStats
from fedscale.regimes.ssdfl import formation
from fedscale.regimes.ssdfl._partitions import Partitions, Subgraph
from fedscale.regimes.ssdfl._scores import make_score_inputs, stationarity_bound

COLUMNS = (
    "gap",
    "gap_bound",
    "cluster_gap",
    "cluster_gap_bound",
    "stationarity",
    "stationarity_bound",
)
"""The columns that these diagnostics add to the `rounds` table."""


def measure_step(
    clusters: Sequence[Sequence[int]],
    eta: float,
    step: Step,
    before: Mapping[str, np.ndarray],
    after: Mapping[str, np.ndarray],
) -> dict[str, Any]:
    """Measure how much the client models disagree and how far they moved in one step.

    Args:
        clusters: the client IDs of each cluster.
        eta: the learning rate.
        step: the communication round, which provides the mixing matrix.
        before, after: the trainable parameters of all clients, before and after the round.

    Returns:
        `gap` is the distance of all clients' parameters from their mean after the round. The other
        values have one element per cluster: `start_gaps` and `cluster_gaps` are that distance
        within the cluster before and after the round, `squares` is the squared norm of the update
        divided by eta², and `coupling` is the disagreement penalty in Eq. 15 of the SSD-FL paper.
    """
    old = _stacked(before)
    new = _stacked(after)
    # Use the sparse mixing matrix if the step has one.
    weights = step.weights if step.mixing.matrix is None else step.mixing.matrix
    # One inner product per client (m), over the parameters (p).
    coupling = np.einsum("mp,mp->m", old, old - weights @ old) / (2 * eta)
    squares = np.square((old - new) / eta).sum(axis=1)
    groups = [list(cluster) for cluster in clusters]
    return {
        "gap": _gap(new),
        "cluster_gaps": np.array([_gap(new[group]) for group in groups]),
        "start_gaps": np.array([_gap(old[group]) for group in groups]),
        "squares": np.array([squares[group].sum() for group in groups]),
        "coupling": np.array([coupling[group].sum() for group in groups]),
    }


def _stacked(params: Mapping[str, np.ndarray]) -> np.ndarray:
    """Return a matrix (clients, parameters) with each client's flattened model as a row."""
    return np.concatenate([v.reshape(len(v), -1) for v in params.values()], 1, dtype=np.float64)


def _gap(theta: np.ndarray) -> float:
    return float(np.linalg.norm(theta - theta.mean(axis=0)))


class Bounds:
    """Tracks model disagreement and gradient norms, and their bounds from the SSD-FL paper."""

    def __init__(
        self, run: RunSettings, clusters: Sequence[Sequence[int]], client_stats: ClientStats
    ) -> None:
        """Precompute the constants of SSD-FL's convergence bounds for the given client clusters."""
        regime: Any = run.regime  # It is a `Cycles`, whose module imports this one.
        local = run.local
        self.eta = run.local.lr
        self.clusters = clusters
        self.length = regime._training_steps(run) + regime.tau_r  # rounds per cycle
        # This is the communication graph; `part` returns a cluster of it as a `Subgraph`.
        self.partitions = Partitions(run.graph.network(run), regime.lazy)
        # With `mix_after=batch`, each mini-batch counts as one of the paper's τ_a instances.
        constants = formation.bound_constants(run, client_stats) | {
            "tau_a": regime._training_steps(run)
        }
        unused = ("tau_r", "gradients")  # Only the clustering needs these.
        # `problem` holds the validated constants, such as the learning rate `eta` and the gradient
        # norm bound `B`.
        self.problem = make_score_inputs(
            self.partitions, **{key: value for key, value in constants.items() if key not in unused}
        )
        self.parts = [self.partitions.part(tuple(sorted(cluster))) for cluster in clusters]
        # The bounds within clusters hold only if no links are dropped at random.
        self.fixed = not regime.half_links and not run.graph.link_drop
        # `local_steps` is the largest number of SGD steps that a client takes in one round.
        batches_per_epoch = max(1, math.ceil(max(client_stats["samples"]) / local.batch_size))
        steps = local.epochs * batches_per_epoch
        step_limit = local.steps or steps  # `local.steps=0` sets no limit.
        self.local_steps = 1 if regime.mix_after == "batch" else min(steps, step_limit)
        # An optimizer without this setting is given the largest momentum of `optimizer.name=mixed`.
        momentum = getattr(run.optimizer, "momentum", max(MOMENTUM))
        # The total weight that momentum gives one gradient over all later steps.
        self.kept = 1 / (1 - momentum) if momentum < 1 else math.inf
        self.gap = 0.0  # the gap after the latest training round
        self.factor = 0.0  # the bound's contraction of that gap by the gossip rounds since then
        self.instances = 0  # the training rounds so far in this phase; 0 during gossip

    @property
    def watch(self) -> Any:
        """Return the function that workers call to measure disagreement between client models.

        The function is serializable and takes a step and the parameters before and after that step.
        See `measure_step`.
        """
        return partial(measure_step, self.clusters, self.eta)

    def surveys(self, step: Step) -> bool:
        """Return whether the clients' losses must be measured before the round `step`.

        The convergence bounds need the losses at the start of each intra-cluster training phase.
        """
        return (step.round - 1) % self.length == 0

    def _begin_training_phase(self, watched: Mapping[str, Any], client_losses: np.ndarray) -> None:
        """Record the gap and the loss with which each cluster starts a training phase."""
        self.start = watched["start_gaps"]
        self.total = np.zeros(len(self.parts))  # the summed squared gradient norms
        cluster_losses = [client_losses[list(part.devices)].sum() for part in self.parts]
        self.losses = np.array(cluster_losses) + watched["coupling"]
        self.instances = 0

    def columns(
        self, step: Step, watched: Mapping[str, Any], rho: float, client_stats: ClientStats | None
    ) -> dict[str, float | None]:
        """Return a round's model disagreement, gradient norms and their bounds as result columns.

        `gap` is the disagreement among all clients. `cluster_gap` is the disagreement within a
        cluster, and `stationarity` sums a cluster's squared gradient norms over the current
        training phase; both are averaged over the clusters.

        Args:
            step: the `Step` that describes this communication round.
            watched: the measurements returned by `watch`.
            rho: the second largest absolute eigenvalue of the round's mixing matrix.
            client_stats: the client statistics measured before the first step of a cycle.
        """
        row: dict[str, float | None] = {**dict.fromkeys(COLUMNS), "gap": watched["gap"]}
        if not step.train:
            # The factor is 1 in the first gossip round, and shrinks by `rho` in each further one.
            follows_training = self.instances > 0
            self.factor = 1.0 if follows_training else self.factor * rho
            self.instances = 0
            return row | {"gap_bound": self.factor * self.gap}
        if self.surveys(step):
            assert client_stats is not None
            self._begin_training_phase(watched, client_stats["loss"])
        self.instances += 1
        self.gap = watched["gap"]
        self.total = self.total + watched["squares"]
        row |= {
            "cluster_gap": float(watched["cluster_gaps"].mean()),
            "stationarity": float(self.total.mean()),
        }
        if not self.fixed:  # Links are dropped at random.
            return row
        gap_bounds = [
            self._cluster_gap_bound(part, start)
            for part, start in zip(self.parts, self.start, strict=True)
        ]
        row["cluster_gap_bound"] = _finite_mean(gap_bounds)
        if self.local_steps == 1:  # Eq. 28 assumes one gradient step per round.
            stationarity_bounds = [
                stationarity_bound(self.problem, self.partitions, part, loss, self.instances)
                for part, loss in zip(self.parts, self.losses, strict=True)
            ]
            row["stationarity_bound"] = _finite_mean(stationarity_bounds)
        return row

    def _cluster_gap_bound(self, part: Subgraph, start: float) -> float:
        """Bound the disagreement between a cluster's models by Eq. 31 of the SSD-FL paper.

        `start` is the disagreement when the training phase began. The result is inf unless the
        learning rate is below the spectral gap of the cluster's mixing matrix.

        The paper's bound is extended in two ways: it allows several local steps with momentum per
        round, and it uses absolute eigenvalues, since Metropolis matrices can have negative ones.
        """
        eta = self.problem.eta
        q = self.instances
        size = len(part.devices)  # the cluster's number of clients
        # This is the second largest absolute eigenvalue of the cluster's mixing matrix.
        radius = max(part.lambda2, -part.lambda_min) if size > 1 else 0.0
        if eta >= 1 - radius:
            return math.inf
        # This replaces the paper's number of steps q, and equals it if a round has one local step.
        # `kept` is 1 / (1 − momentum).
        effective_steps = self.local_steps * max(q, min(q * self.local_steps, self.kept))
        drift = 2 * eta * effective_steps * self.problem.B * math.sqrt(size)
        return (radius + eta) ** (q - 1) * float(start) + drift / (1 - eta - radius)


def _finite_mean(values: Sequence[float]) -> float | None:
    mean = float(np.mean(values))
    return mean if math.isfinite(mean) else None
