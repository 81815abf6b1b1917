"""Compare a run with SSD-FL's convergence bounds (arXiv:2606.06687, Eqs. 28, 31 and 32).

The theorems assume one gradient step per training round, bounded gradient norms and fixed clusters.
The gradient norms, smoothness constants and losses are estimated, so the bounds are indicative
rather than guaranteed. A bound is recorded as null when its assumptions fail.

An SSD-FL cycle has two phases. In the training phase, each round (an "instance" in the paper)
trains the models and mixes them within each cluster. In the gossip phase, each round only mixes
them, over the whole graph. A gap is the Euclidean distance of the clients' parameters from their
mean.

After every round, `measure_step` computes the gaps and gradient norms on a worker, and
`Bounds.columns` turns these measurements into a result row that has the bounds beside them. A round
takes one of two paths through `columns`:

- A training round adds to the sums of its phase, and `_cluster_bounds` evaluates Eqs. 28 and 31.
  The first round of a cycle resets these sums in `_begin_training_phase`.
- A gossip round only advances the bound on the gap of all clients, in `_advance_gossip_bound`.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np

from fedscale.core.part import RunSettings, Step
from fedscale.core.payload import ClientStats
from fedscale.data.sampling import epoch_lengths
from fedscale.local.epochs import count_steps, epoch_size
from fedscale.local.optimizers import MOMENTUM
from fedscale.regimes.ssdfl import formation
from fedscale.regimes.ssdfl.partitions import Partitions, Subgraph
from fedscale.regimes.ssdfl.scores import make_score_inputs, stationarity_bound

COLUMNS = (
    "gap",
    "gap_bound",
    "cluster_gap",
    "cluster_gap_bound",
    "stationarity",
    "stationarity_bound",
)
"""The columns that these diagnostics add to the `rounds` table."""


class Bounds:
    """Tracks model disagreement and gradient norms, and their bounds from the SSD-FL paper."""

    def __init__(
        self, run: RunSettings, clusters: Sequence[Sequence[int]], client_stats: ClientStats
    ) -> None:
        """Precompute the constants of SSD-FL's convergence bounds for the given client clusters."""
        # The regime is the protocol with SSD-FL's settings. Its class, `Cycles`, cannot be imported
        # here because its module imports this one.
        regime: Any = run.regime
        self.eta = run.local.lr
        self.clusters = clusters
        # A cycle has `length` rounds: the training rounds, and then `tau_r` gossip rounds.
        training_rounds = regime._training_steps(run)
        self.length = training_rounds + regime.tau_r

        # A `Partitions` object holds the communication graph, and computes the properties of any
        # cluster in it. With `regime.lazy`, its mixing matrices are (I + W) / 2 instead of W.
        self.partitions = Partitions(run.graph.network(run), regime.lazy)
        # `problem` holds the constants of the theorems, such as the learning rate `eta` and the
        # bound `B` on the gradient norms. `make_score_inputs` validates them.
        constants = _theorem_constants(run, client_stats, training_rounds)
        self.problem = make_score_inputs(self.partitions, **constants)
        # `parts` has one `Subgraph` per cluster, with the IDs of its clients in `devices` and with
        # the eigenvalues of its mixing matrix.
        self.parts = [self.partitions.part(tuple(sorted(cluster))) for cluster in clusters]

        # The bounds within clusters hold only if the links are fixed. `half_links` drops each link
        # with probability ½ in training rounds, and `link_drop` is the probability of a failure.
        self.fixed = not regime.half_links and not run.graph.link_drop
        self.local_steps = _local_steps_per_round(run, client_stats)
        # `optimizer.name=mixed` draws each client's momentum from `MOMENTUM`. The largest of these
        # values is assumed for every optimizer that has no setting `momentum`.
        momentum = getattr(run.optimizer, "momentum", max(MOMENTUM))
        # Momentum keeps applying a gradient in later steps. `kept` is the limit of the gradient's
        # total weight, 1 + momentum + momentum² + …, such as 10 for a momentum of 0.9.
        self.kept = 1 / (1 - momentum) if momentum < 1 else math.inf

        # The remaining attributes change from round to round. These four describe the current
        # training phase, and `_begin_training_phase` resets them. Each array has shape (clusters,).
        self.instances = 0  # the phase's training rounds so far; 0 once gossip has begun
        self.start: np.ndarray  # the gap at the start of the phase
        self.losses: np.ndarray  # the loss at the start of the phase
        self.total: np.ndarray  # the sum of the squared gradient norms so far
        # During the gossip phase, the bound on the gap of all clients is `factor * gap`.
        self.gap = 0.0  # the gap of all clients after the latest training round
        self.factor = 0.0

    # The engine uses the three public members below in every round. It asks `surveys` whether to
    # measure the clients' losses first, has a worker run the function `watch` on the models, and
    # passes both measurements to `columns`.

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
        return self._starts_cycle(step)

    def _starts_cycle(self, step: Step) -> bool:
        """Return whether `step` is the first round of a cycle, and so of its training phase."""
        return (step.round - 1) % self.length == 0  # Rounds count from 1.

    def _begin_training_phase(
        self, measurements: Mapping[str, Any], client_losses: np.ndarray
    ) -> None:
        """Record the gap and the loss with which each cluster starts a training phase."""
        self.start = measurements["start_gaps"]
        self.total = np.zeros(len(self.parts))
        cluster_losses = [client_losses[list(subgraph.devices)].sum() for subgraph in self.parts]
        # The loss in the bound includes the penalty on disagreement.
        self.losses = np.array(cluster_losses) + measurements["coupling"]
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
            return row | {"gap_bound": self._advance_gossip_bound(rho)}

        if self._starts_cycle(step):
            assert client_stats is not None
            self._begin_training_phase(watched, client_stats["loss"])
        self.instances += 1  # This counts the training rounds of the current phase.
        self.gap = watched["gap"]  # The next gossip phase starts from this gap.
        # Each cluster's `total` sums its squared gradient norms over the phase.
        self.total = self.total + watched["squares"]
        row |= {
            "cluster_gap": float(watched["cluster_gaps"].mean()),
            "stationarity": float(self.total.mean()),
        }
        has_fixed_links = self.fixed
        if has_fixed_links:
            row |= self._cluster_bounds()
        return row

    def _advance_gossip_bound(self, rho: float) -> float:
        """Account for one more gossip round, and return the bound on the gap of all clients.

        Mixing cannot increase the gap, so the first gossip round takes the gap that training has
        left as its bound. Each further round multiplies the bound by `rho`. Successive gossip
        rounds thus have the bounds gap, rho · gap, rho² · gap and so on.
        """
        # The first gossip round resets the count of training rounds, so the later ones find 0.
        is_first_gossip_round = self.instances > 0
        if is_first_gossip_round:
            self.instances = 0
            self.factor = 1.0
        else:
            self.factor = self.factor * rho
        return self.factor * self.gap

    def _cluster_bounds(self) -> dict[str, float | None]:
        """Return the columns with the bounds of a training round, averaged over the clusters."""
        subgraphs = self.parts  # one per cluster
        gap_bounds = [
            self._cluster_gap_bound(subgraph, start_gap)
            for subgraph, start_gap in zip(subgraphs, self.start, strict=True)
        ]
        bounds = {"cluster_gap_bound": _finite_mean(gap_bounds)}
        if self.local_steps == 1:  # Eq. 28 assumes one gradient step per round.
            # `stationarity_bound` evaluates Eq. 28 for one cluster. It bounds the sum of the
            # squared gradient norms in the phase so far, given the loss at the phase's start.
            constants = self.problem
            rounds_so_far = self.instances
            stationarity_bounds = [
                stationarity_bound(constants, self.partitions, subgraph, start_loss, rounds_so_far)
                for subgraph, start_loss in zip(subgraphs, self.losses, strict=True)
            ]
            bounds["stationarity_bound"] = _finite_mean(stationarity_bounds)
        return bounds

    def _cluster_gap_bound(self, subgraph: Subgraph, start_gap: float) -> float:
        """Bound the disagreement between a cluster's models by Eq. 31 of the SSD-FL paper.

        `start_gap` is the disagreement when the training phase began. The result is inf unless the
        learning rate is below the spectral gap of the cluster's mixing matrix, 1 − radius.
        """
        eta = self.problem.eta  # the learning rate
        q = self.instances  # the training rounds so far in this phase
        num_clients = len(subgraph.devices)
        # `radius` is the second largest absolute eigenvalue of the cluster's mixing matrix. Unlike
        # the paper, this code allows for negative eigenvalues, which Metropolis matrices can have.
        radius = max(subgraph.lambda2, -subgraph.lambda_min) if num_clients > 1 else 0.0
        if eta >= 1 - radius:
            return math.inf
        # `B` bounds the gradient norms. With one step per round, `_effective_steps` returns q.
        drift = 2 * eta * self._effective_steps() * self.problem.B * math.sqrt(num_clients)
        # Mixing shrinks the initial gap (first term), while training adds to it (second term).
        return (radius + eta) ** (q - 1) * float(start_gap) + drift / (1 - eta - radius)

    def _effective_steps(self) -> float:
        """Return the factor that extends Eq. 31 to several local steps per round, with momentum.

        The paper has one gradient per round, and multiplies it by q, the number of training rounds
        so far. With one step per round, this method returns q too.
        """
        q = self.instances
        steps_so_far = q * self.local_steps
        # Momentum applies a gradient again in every later step. The gradient's total weight grows
        # by at most 1 per step, and never exceeds `kept`, which is 10 for a momentum of 0.9.
        momentum_weight = min(steps_so_far, self.kept)
        # Each of a round's gradients gets the larger of this weight and the paper's q. With five
        # steps per round and a momentum of 0.9, for example:
        #
        #      q   steps_so_far   momentum_weight   gradient_weight   result
        #      1              5                 5                 5       25
        #     20            100                10                20      100
        gradient_weight: float = max(q, momentum_weight)
        return self.local_steps * gradient_weight


def _theorem_constants(
    run: RunSettings, client_stats: ClientStats, training_rounds: int
) -> dict[str, Any]:
    """Return the constants of the paper's theorems, given the training rounds per cycle."""
    # `bound_constants` takes the constants from the run's settings, or estimates them from
    # measurements on the clients. The bounds in this file need neither the number of gossip rounds
    # (`tau_r`) nor the clients' initial gradients, which serve to form the clusters.
    constants = formation.bound_constants(run, client_stats)
    del constants["tau_r"], constants["gradients"]
    # The theorems' τ_a counts the training rounds of a cycle, which can exceed `regime.tau_a`. If
    # every mini-batch is a round, `regime.tau_a=3` and `local.steps=5` give 15 training rounds.
    constants["tau_a"] = training_rounds
    return constants


def _local_steps_per_round(run: RunSettings, client_stats: ClientStats) -> int:
    """Return the largest number of SGD steps that a client takes in one round."""
    regime: Any = run.regime
    if regime.mix_after == "batch":  # Every mini-batch is a round of its own.
        return 1
    num_samples = epoch_size(run.local, max(epoch_lengths(client_stats)))
    return count_steps(run.local, max(1, num_samples))


def _finite_mean(values: Sequence[float]) -> float | None:
    mean = float(np.mean(values))
    return mean if math.isfinite(mean) else None


def measure_step(
    clusters: Sequence[Sequence[int]],
    eta: float,
    step: Step,
    before: Mapping[str, np.ndarray],
    after: Mapping[str, np.ndarray],
) -> dict[str, Any]:
    """Measure how much the client models disagree and how far they moved in one round.

    Args:
        clusters: the client IDs of each cluster.
        eta: the learning rate.
        step: the communication round, which provides the mixing matrix.
        before, after: the trainable parameters of all clients, before and after the round.

    Returns:
        A dict in which `gap` is a number, and the other values have one element per cluster:

        - `gap`: the gap of all clients after the round.
        - `start_gaps`, `cluster_gaps`: the cluster's gap before and after the round.
        - `squares`: the squared norm of the gradient, which is estimated as the update / eta.
        - `coupling`: the penalty on disagreement that Eq. 15 of the paper adds to the loss.
    """
    theta_before = _stacked(before)  # (clients, parameters)
    theta_after = _stacked(after)
    squared_grad_norms = np.square((theta_before - theta_after) / eta).sum(axis=1)
    # Use the sparse mixing matrix if the step has one.
    weights = step.weights if step.mixing.matrix is None else step.mixing.matrix
    # With the mixing matrix W, the penalty of client m is ⟨θ_m, θ_m − (Wθ)_m⟩ / (2 eta). It is 0
    # if the client agrees with the weighted mean of its neighbours.
    disagreement = theta_before - weights @ theta_before
    coupling = np.einsum("mp,mp->m", theta_before, disagreement) / (2 * eta)
    member_lists = [list(cluster) for cluster in clusters]
    return {
        "gap": _gap(theta_after),
        "cluster_gaps": np.array([_gap(theta_after[members]) for members in member_lists]),
        "start_gaps": np.array([_gap(theta_before[members]) for members in member_lists]),
        "squares": np.array([squared_grad_norms[members].sum() for members in member_lists]),
        "coupling": np.array([coupling[members].sum() for members in member_lists]),
    }


def _stacked(params: Mapping[str, np.ndarray]) -> np.ndarray:
    """Return a matrix (clients, parameters) with each client's flattened model as a row."""
    return np.concatenate([v.reshape(len(v), -1) for v in params.values()], 1, dtype=np.float64)


def _gap(theta: np.ndarray) -> float:
    return float(np.linalg.norm(theta - theta.mean(axis=0)))
