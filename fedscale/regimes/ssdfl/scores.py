"""Score candidate clusterings of clients by the criteria of SSD-FL (arXiv:2606.06687).

SSD-FL repeats a cycle of two phases: clients first train within their clusters, and then gossip
over the whole graph. A clustering is acceptable if each cluster's conductance reaches `threshold`.
Acceptable clusterings can be ranked by one of two convergence bounds: `stationarity_score` covers
the first phase, and `cycle_score` the whole cycle. `make_score_inputs`, at the end of the file,
validates the constants that all three need.

The symbols and equation numbers are those of the paper, which calls clients devices.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from numbers import Integral, Real

import numpy as np

from fedscale.core.containers.slicing import batch_slices
from fedscale.regimes.ssdfl import heterogeneity
from fedscale.regimes.ssdfl.partitions import Partitions, Subgraph

ALPHA = 0.1
"""α, the baseline variance of stochastic gradients (Assumption 4)."""

_CHUNK_COLUMNS = 65536
"""Parameters that `gram_matrix` converts to float64 at a time, which limits its memory."""


@dataclass(frozen=True, eq=False)
class ScoreInputs:
    """The constants in SSD-FL's convergence bounds, such as the learning rate `eta`.

    The bounds are used to compare clusterings of clients.

    Attributes:
        eta: the learning rate η.
        tau_a, tau_r: the intra-cluster training steps and the global gossip steps per cycle.
        B: a bound on the norm of a client's gradient.
        gamma, loss: each client's smoothness constant, and its loss at the initial model.
        tolerance: the tolerated disagreement between models.
        with_tau_a, per_cluster: two variants of the formula in `threshold`.
        optimizers: each client's (name, proximal coefficient, momentum); None if all are equal.
        divergences: how much the data of the two clients on each edge differ; None means 0.
        gram: the pairwise inner products of the clients' initial gradients, if available.
    """

    eta: float
    tau_a: int
    tau_r: int
    B: float
    gamma: np.ndarray
    loss: np.ndarray
    tolerance: float
    with_tau_a: bool
    per_cluster: bool
    optimizers: Sequence[heterogeneity.Optimizer] | None
    divergences: np.ndarray | None
    gram: np.ndarray | None


def threshold(inputs: ScoreInputs, size: int, devices: int, clusters: int) -> float:
    """Return the minimum conductance that a cluster must have (Eq. 37 of the SSD-FL paper).

    It is sqrt(2η + 4ηB·sqrt(n)/Δtol), for learning rate η, gradient norm bound B, tolerated
    disagreement between models Δtol, and mean cluster size n, rounded down.

    Args:
        inputs: the constants. Its option `with_tau_a` multiplies B by the training steps per
            cycle, a factor that the paper drops after Eq. 31, and `per_cluster` sets n to `size`.
        size: the number of clients in this cluster.
        devices, clusters: the total numbers of clients and clusters, excluding isolated clients.
    """
    cluster_size = size if inputs.per_cluster else devices // clusters
    steps = inputs.tau_a if inputs.with_tau_a else 1
    drift = 4 * inputs.eta * inputs.B * steps * math.sqrt(cluster_size) / inputs.tolerance
    return math.sqrt(2 * inputs.eta + drift)


def stationarity_score(
    inputs: ScoreInputs, partitions: Partitions, parts: Sequence[Subgraph]
) -> float:
    """Score a clustering by its mean bound on the squared gradient norms; lower is better.

    The bound (SSD-FL paper, Eq. 28) is evaluated at the initial model for each cluster in `parts`.
    It is +inf if the learning rate is too large for the bound to hold.
    """
    bounds = (_initial_stationarity_bound(inputs, partitions, cluster) for cluster in parts)
    return sum(bounds) / len(parts)


def _initial_stationarity_bound(
    inputs: ScoreInputs, partitions: Partitions, cluster: Subgraph
) -> float:
    """Return a cluster's `stationarity_bound` for the `tau_a` steps from the initial model."""

    def compute() -> float:
        loss = float(inputs.loss[list(cluster.devices)].sum())
        return stationarity_bound(inputs, partitions, cluster, loss, inputs.tau_a)

    return partitions.remembered("stationarity", cluster, compute)


def stationarity_bound(
    inputs: ScoreInputs, partitions: Partitions, part: Subgraph, loss: float, instances: int
) -> float:
    """Bound a cluster's summed squared gradient norms by Eq. 28 of the SSD-FL paper.

    Return +inf if the bound's denominator is not positive.

    Args:
        inputs: the constants of the bound.
        partitions: the communication graph.
        part: the cluster.
        loss: the cluster's loss at the start of the intra-cluster phase.
        instances: the number of training steps whose squared gradient norms are summed.
    """
    eta = inputs.eta
    cluster_smoothness = smoothness(inputs, part)
    noise_factor = amplification(inputs, partitions, part)
    denominator = eta - noise_factor * eta * eta * cluster_smoothness / 2
    numerator = loss + ALPHA * instances * eta * eta * cluster_smoothness / 2
    return numerator / denominator if denominator > 0 else math.inf


def cycle_score(inputs: ScoreInputs, partitions: Partitions, parts: Sequence[Subgraph]) -> float:
    """Score a clustering of clients by SSD-FL's convergence bound (Eq. 33); lower is better.

    The bound covers one cycle: training within the clusters `parts`, then averaging between them.
    It is summed over the graph's connected components, ignoring isolated clients, and is +inf if
    the learning rate is too large for it to hold.

    Unlike the paper, this counts all `tau_r` averaging steps instead of `tau_r` − 1, takes the
    effective smoothness (Eq. 26) from the intra-cluster mixing matrix, and estimates the
    disagreement between models from the initial gradients.
    """
    eta = inputs.eta
    tau_a = inputs.tau_a
    tau_r = inputs.tau_r
    B = inputs.B
    score = 0.0
    # `start` returns the connected components. Like a cluster, each is a `Subgraph` with the
    # smallest (`lambda_min`) and second largest (`lambda2`) eigenvalue of its own mixing matrix.
    components, _isolated_clients = partitions.start()
    for component in components:
        # A cluster lies within one component, so its first client shows where it belongs.
        members = set(component.devices)
        clusters = [cluster for cluster in parts if cluster.devices[0] in members]
        component_size = len(component.devices)

        # The intra-cluster mixing matrix has one diagonal block per cluster, so its smallest
        # eigenvalue is the smallest of any cluster.
        intra_lambda_min = min(cluster.lambda_min for cluster in clusters)
        gamma_eff = _effective_smoothness(inputs, component.devices, intra_lambda_min)
        smoothness_constants = [smoothness(inputs, cluster) for cluster in clusters]
        noise_factor = max(amplification(inputs, partitions, cluster) for cluster in clusters)

        # This is the formula of `smoothness`, applied to the whole component.
        component_smoothness = gamma_eff + tau_a * B * math.sqrt(component_size)
        denominator = eta - noise_factor * eta * eta * component_smoothness / 2
        # The bound needs a small enough learning rate, and gossip that converges (λ₂ < 1).
        if denominator <= 0 or component.lambda2 >= 1:
            return math.inf

        # The first part of Eq. 33 grows with the initial loss and the variance of the gradients.
        initial_loss = float(inputs.loss[list(component.devices)].sum())
        loss_term = (2 * tau_r - 1) * initial_loss
        variance_coefficient = (tau_a + 2 * tau_r - 2) * eta * eta / 2
        variance_term = ALPHA * variance_coefficient * sum(smoothness_constants)
        score += (loss_term + variance_term) / denominator

        # The second part grows with the bound on the gradient norms, and with the drift of the
        # models during training. The drift counts more if gossip mixes slowly (λ₂ is near 1).
        norm_term = (tau_a * B) * (tau_a * B) * component_size * tau_r * (tau_a + tau_r - 1) ** 2
        spectral_factor = gamma_eff * (1 - component.lambda_min) / (1 - component.lambda2)
        squared_drift = sum(_drift(inputs, partitions, cluster) for cluster in clusters)
        drift_term = 4 * tau_r * spectral_factor * spectral_factor * eta * eta * squared_drift
        score += drift_term + 4 * norm_term
    return score if math.isfinite(score) else math.inf


def smoothness(inputs: ScoreInputs, part: Subgraph) -> float:
    """Return the smoothness constant of a cluster's objective, Eq. 29 of the SSD-FL paper."""
    sqrt_size = math.sqrt(len(part.devices))
    gamma_eff = _effective_smoothness(inputs, part.devices, part.lambda_min)
    return gamma_eff + inputs.tau_a * inputs.B * sqrt_size


def _effective_smoothness(inputs: ScoreInputs, devices: Sequence[int], lambda_min: float) -> float:
    """Return the effective smoothness constant of Eqs. 24 and 26 of the SSD-FL paper.

    `devices` holds the IDs of some clients, and `lambda_min` is the smallest eigenvalue of the
    matrix with which they mix their models.
    """
    largest_smoothness = float(inputs.gamma[list(devices)].max())
    return largest_smoothness + 1 + (1 - lambda_min) / inputs.eta


def amplification(inputs: ScoreInputs, partitions: Partitions, part: Subgraph) -> float:
    """Return a cluster's gradient noise factor: 1 + optimizer heterogeneity + data heterogeneity.

    See Eqs. 38–41 of the SSD-FL paper. `part` is the cluster, and `part.devices` holds the IDs of
    its clients.
    """

    def compute() -> float:
        factor = 1.0
        if inputs.optimizers is not None:
            optimizers = [inputs.optimizers[device] for device in part.devices]
            factor += heterogeneity.optimizer_score(optimizers)
        if inputs.divergences is not None:
            inner_edges = partitions.inside(part.devices)  # indices of the edges in the cluster
            factor += heterogeneity.data_score(inputs.divergences[inner_edges])
        return factor

    # `remembered` calls `compute` once per cluster, and caches the result under the given name.
    return partitions.remembered("amplification", part, compute)


def _drift(inputs: ScoreInputs, partitions: Partitions, cluster: Subgraph) -> float:
    """Estimate how far a cluster's models drift from the mean during `tau_a` training steps.

    The result is ‖(I + A + … + A^(tau_a − 1)) (g − ḡ)‖², for the cluster's mixing matrix A, its
    clients' initial gradients g, and the mean gradient ḡ of its connected component.
    """
    assert inputs.gram is not None, "checked by form_clusters"
    gram = inputs.gram
    members = list(cluster.devices)

    def compute() -> float:
        A = partitions.weights(cluster.devices)  # the cluster's mixing matrix
        power = summed = np.eye(len(members))
        for _ in range(inputs.tau_a - 1):
            power = A @ power
            summed = summed + power
        # Let S be `summed`, and let the rows of X be the centred gradients g − ḡ. Then G = X Xᵀ is
        # their Gram matrix, and ‖S X‖² = trace(S G Sᵀ), the sum of the elementwise product S G ⊙ S.
        cluster_gram = gram[np.ix_(members, members)]
        squared_norm = float(((summed @ cluster_gram) * summed).sum())
        return max(0.0, squared_norm)  # Rounding could make it negative.

    return partitions.remembered("drift", cluster, compute)


def make_score_inputs(
    partitions: Partitions,
    *,
    labels: Sequence[np.ndarray] | None = None,
    samples: Sequence[np.ndarray] | None = None,
    optimizers: Sequence[heterogeneity.Optimizer] | None = None,
    eta: float,
    tau_a: int,
    tau_r: int = 1,
    B: float,
    gamma: float | Sequence[float],
    tolerance: float = 10.0,
    loss: float | Sequence[float] = math.log(10),
    with_tau_a: bool = False,
    per_cluster: bool = False,
    gradients: np.ndarray | None = None,
    cycle: bool = False,
) -> ScoreInputs:
    """Validate and collect the constants of SSD-FL's convergence bounds.

    The arguments that are not listed below become the attributes of `ScoreInputs` with the same
    names.

    Args:
        partitions: the communication graph, with a cache of results for each cluster.
        labels, samples: each client's class labels and inputs, which give the `divergences`.
        gradients: the clients' initial gradients, (clients, parameters).
        cycle: whether to prepare for `cycle_score`, which needs the Gram matrix of `gradients`.

    Raises:
        ValueError: an argument has an invalid value or length.
    """
    num_clients = partitions.devices
    for argument, per_client in (
        ("labels", labels),
        ("samples", samples),
        ("optimizers", optimizers),
    ):
        if per_client is not None and len(per_client) != num_clients:
            raise ValueError(
                f"{argument}: this list has {len(per_client)} entries, but the graph has "
                f"{num_clients} clients; pass one entry per client"
            )
    divergences = None
    if labels is not None or samples is not None:
        # `partitions.links` lists the graph's edges, and the result has one value per edge.
        divergences = heterogeneity.link_divergences(partitions.links, labels, samples)
    return ScoreInputs(
        eta=_checked_positive("eta", eta),
        tau_a=_checked_count("tau_a", tau_a),
        tau_r=_checked_count("tau_r", tau_r),
        B=_checked_positive("B", B),
        gamma=_checked_per_client("gamma", gamma, num_clients),
        loss=_checked_per_client("loss", loss, num_clients),
        tolerance=_checked_positive("tolerance", tolerance),
        with_tau_a=with_tau_a,
        per_cluster=per_cluster,
        optimizers=optimizers,
        divergences=divergences,
        gram=_checked_gram_matrix(partitions, gradients) if cycle else None,
    )


def _checked_positive(name: str, value: float) -> float:
    if not (isinstance(value, Real) and value > 0 and math.isfinite(value)):
        raise ValueError(
            f"{name}={value!r:.40}: this constant of SSD-FL's convergence bound must be a finite "
            "number above 0"
        )
    return float(value)


def _checked_count(name: str, value: int) -> int:
    if not isinstance(value, Integral) or value < 1:
        raise ValueError(f"{name}={value!r:.40}: this number of steps must be a positive integer")
    return int(value)


def _checked_per_client(name: str, values: float | Sequence[float], num_clients: int) -> np.ndarray:
    """Validate a scalar or one value per client, and return an array with one value per client."""
    array = np.asarray(values, dtype=np.float64)
    has_valid_shape = array.shape in ((), (num_clients,))
    if not (has_valid_shape and np.isfinite(array).all() and (array >= 0).all()):
        raise ValueError(
            f"{name}: the array of shape {array.shape} has the wrong size or an invalid value; "
            f"pass one finite, non-negative number, or one for each of the {num_clients} clients"
        )
    return np.broadcast_to(array, (num_clients,))


def _checked_gram_matrix(partitions: Partitions, gradients: np.ndarray | None) -> np.ndarray:
    """Validate the gradients, and return their Gram matrix, centred per connected component."""
    if gradients is None:
        raise ValueError(
            "gradients=None: the clustering option accept='cycle' needs the clients' initial "
            "gradients; pass them to form_clusters() as a (clients, parameters) array"
        )
    array = np.asarray(gradients)
    if array.ndim != 2 or len(array) != partitions.devices or not np.isfinite(array).all():
        raise ValueError(
            f"gradients: the array of shape {array.shape} has the wrong size or a non-finite "
            "value; pass one row of finite, flattened gradients for each of the "
            f"{partitions.devices} clients"
        )
    components, _isolated_clients = partitions.start()
    return gram_matrix(array, [component.devices for component in components])


def gram_matrix(gradients: np.ndarray, groups: Sequence[Sequence[int]]) -> np.ndarray:
    """Return all pairwise inner products of client gradients, after subtracting group means.

    Args:
        gradients: an array of shape (clients, parameters).
        groups: disjoint lists of client IDs; the gradients of unlisted clients count as 0.
    """
    gram = np.zeros((len(gradients), len(gradients)))
    for chunk in batch_slices(gradients.shape[1], _CHUNK_COLUMNS):
        columns = gradients[:, chunk].astype(np.float64)
        centred = np.zeros_like(columns)
        for group in map(list, groups):
            centred[group] = columns[group] - columns[group].mean(axis=0)
        gram += centred @ centred.T
    return gram
