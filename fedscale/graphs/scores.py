"""SSD-FL's criteria for clusterings: the conductance threshold and the convergence bounds.

Numbers in parentheses refer to the equations of arXiv:2606.06687.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from numbers import Integral, Real

import numpy as np

from fedscale.graphs import heterogeneity
from fedscale.graphs.partitions import Partitions, Subgraph

ALPHA = 0.1
"""α, the baseline variance of stochastic gradients (Assumption 4)."""

_CHUNK_COLUMNS = 65536


@dataclass(frozen=True, eq=False)
class ScoreInputs:
    """The constants in SSD-FL's convergence bounds; `form_clusters` describes most of them.

    Attributes:
        divergences: (E,) the data divergence across each link; None means 0.
        gram: (N, N) the Gram matrix of the initial gradients, if available.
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
    """Validate and collect the constants of SSD-FL's convergence bounds; see `form_clusters`.

    `cycle=True` also prepares `cycle_score`, which requires `gradients`.

    Raises:
        ValueError: an argument has an invalid value or length.
    """
    n = partitions.devices
    for name, each in (("labels", labels), ("samples", samples), ("optimizers", optimizers)):
        if each is not None and len(each) != n:
            raise ValueError(f"{name}: {len(each)} entries for {n} devices; give one per device")
    divergences = None
    if labels is not None or samples is not None:
        divergences = heterogeneity.link_divergences(partitions.links, labels, samples)
    return ScoreInputs(
        eta=_positive("eta", eta),
        tau_a=_count("tau_a", tau_a),
        tau_r=_count("tau_r", tau_r),
        B=_positive("B", B),
        gamma=_per_device("gamma", gamma, n),
        loss=_per_device("loss", loss, n),
        tolerance=_positive("tolerance", tolerance),
        with_tau_a=with_tau_a,
        per_cluster=per_cluster,
        optimizers=optimizers,
        divergences=divergences,
        gram=_gram(partitions, gradients) if cycle else None,
    )


def threshold(inputs: ScoreInputs, size: int, devices: int, clusters: int) -> float:
    """Return the minimum conductance that a cluster must have (Eq. 37 of the SSD-FL paper).

    It is sqrt(2η + 4ηB·sqrt(⌊N/S⌋)/Δtol), for learning rate η, gradient norm bound B and tolerated
    consensus gap Δtol.

    Args:
        inputs: η, B, Δtol and the variants: `with_tau_a` restores the factor τ_a that the paper
            drops between (31) and (35), and `per_cluster` substitutes N_s for ⌊N/S⌋.
        size: N_s, devices of the cluster.
        devices: N, isolated devices not counted.
        clusters: S, isolated devices not counted.
    """
    mean = size if inputs.per_cluster else devices // clusters
    scale = inputs.tau_a if inputs.with_tau_a else 1
    drift = 4 * inputs.eta * inputs.B * scale * math.sqrt(mean) / inputs.tolerance
    return math.sqrt(2 * inputs.eta + drift)


def amplification(inputs: ScoreInputs, partitions: Partitions, part: Subgraph) -> float:
    """Return a cluster's gradient noise factor: 1 + optimizer heterogeneity + data heterogeneity.

    See Eqs. 38–41 of the SSD-FL paper.
    """

    def compute() -> float:
        factor = 1.0
        if inputs.optimizers is not None:
            optimizers = [inputs.optimizers[device] for device in part.devices]
            factor += heterogeneity.optimizer_score(optimizers)
        if inputs.divergences is not None:
            inside = partitions.inside(part.devices)
            factor += heterogeneity.data_score(inputs.divergences[inside])
        return factor

    return partitions.remembered("amplification", part, compute)


def stationarity_score(
    inputs: ScoreInputs, partitions: Partitions, parts: Sequence[Subgraph]
) -> float:
    """Return the clusters' mean gradient norm bound (SSD-FL paper, Eq. 28), or +inf if invalid.

    A cluster's loss is the sum of its devices' losses at the shared initial model.
    """
    return sum(_stationarity(inputs, partitions, part) for part in parts) / len(parts)


def cycle_score(inputs: ScoreInputs, partitions: Partitions, parts: Sequence[Subgraph]) -> float:
    """Return a cycle's convergence bound (SSD-FL paper, Eq. 33), summed over graph components.

    It uses τ_r in place of τ_r − 1, and γ^eff from the intra-cluster matrix Ã (26). Isolated
    devices are omitted because they contribute equally to all candidates. The consensus gap before
    mixing is estimated from the initial gradients g as η‖(Σ_{q<τ_a} Ã^q − τ_a J) g‖, where J
    averages each component. The result is +inf if the denominator is not positive or the bound
    overflows.
    """
    eta, tau_a, tau_r, B = inputs.eta, inputs.tau_a, inputs.tau_r, inputs.B
    total = 0.0
    for component in partitions.start()[0]:
        members = set(component.devices)
        clusters = [part for part in parts if part.devices[0] in members]
        size = len(component.devices)
        gamma = _effective(inputs, component.devices, min(part.lambda_min for part in clusters))
        constants = [smoothness(inputs, part) for part in clusters]
        amplified = max(amplification(inputs, partitions, part) for part in clusters)
        denominator = eta - amplified * eta * eta * (gamma + tau_a * B * math.sqrt(size)) / 2
        if denominator <= 0 or component.lambda2 >= 1:
            return math.inf
        loss = float(inputs.loss[list(component.devices)].sum())
        c1 = (tau_a + 2 * tau_r - 2) * eta * eta / 2
        c2 = (tau_a * B) * (tau_a * B) * size * tau_r * (tau_a + tau_r - 1) ** 2
        pull = gamma * (1 - component.lambda_min) / (1 - component.lambda2)
        squared = sum(_drift(inputs, partitions, part) for part in clusters)
        total += ((2 * tau_r - 1) * loss + ALPHA * c1 * sum(constants)) / denominator
        total += 4 * tau_r * pull * pull * eta * eta * squared + 4 * c2
    return total if math.isfinite(total) else math.inf


def gram_matrix(gradients: np.ndarray, groups: Sequence[Sequence[int]]) -> np.ndarray:
    """Return the inner products of gradients centred in each group of devices, (N, N) float64.

    Args:
        gradients: (N, P).
        groups: disjoint groups of devices; gradients of the others count as 0.
    """
    gram = np.zeros((len(gradients), len(gradients)))
    for first in range(0, gradients.shape[1], _CHUNK_COLUMNS):
        columns = gradients[:, first : first + _CHUNK_COLUMNS].astype(np.float64)
        centred = np.zeros_like(columns)
        for group in map(list, groups):
            centred[group] = columns[group] - columns[group].mean(axis=0)
        gram += centred @ centred.T
    return gram


def stationarity_bound(
    inputs: ScoreInputs, partitions: Partitions, part: Subgraph, loss: float, instances: int
) -> float:
    """Bound a cluster's summed squared gradient norms by Eq. 28 of the SSD-FL paper.

    Return +inf if the bound's denominator is not positive.

    Args:
        inputs: the constants of the bound.
        partitions: the communication graph.
        part: the cluster s.
        loss: the cluster's loss L̃_s at the start of the intra-cluster phase.
        instances: the number of training steps that the left-hand side sums over, at most τ_a.
    """
    eta = inputs.eta
    constant = smoothness(inputs, part)
    denominator = eta - amplification(inputs, partitions, part) * eta * eta * constant / 2
    numerator = loss + ALPHA * instances * eta * eta * constant / 2
    return numerator / denominator if denominator > 0 else math.inf


def smoothness(inputs: ScoreInputs, part: Subgraph) -> float:
    """Return the smoothness constant of a cluster's objective, Eq. 29 of the SSD-FL paper."""
    size = math.sqrt(len(part.devices))
    return _effective(inputs, part.devices, part.lambda_min) + inputs.tau_a * inputs.B * size


def _stationarity(inputs: ScoreInputs, partitions: Partitions, part: Subgraph) -> float:
    def compute() -> float:
        loss = float(inputs.loss[list(part.devices)].sum())
        return stationarity_bound(inputs, partitions, part, loss, inputs.tau_a)

    return partitions.remembered("stationarity", part, compute)


def _effective(inputs: ScoreInputs, devices: Sequence[int], lambda_min: float) -> float:
    """Return the effective smoothness constant of Eqs. 24 and 26 of the SSD-FL paper.

    It is the devices' largest smoothness + 1 + (1 − `lambda_min`) / learning rate, where
    `lambda_min` is the mixing matrix's smallest eigenvalue.
    """
    return float(inputs.gamma[list(devices)].max()) + 1 + (1 - lambda_min) / inputs.eta


def _drift(inputs: ScoreInputs, partitions: Partitions, part: Subgraph) -> float:
    """Estimate how far a cluster's models drift from the mean during τ_a training steps.

    The result is ‖Σ_{q<τ_a} Ã^q (g − ḡ)‖², for the cluster's mixing matrix Ã, its initial gradients
    g, and the mean gradient ḡ of its connected component.
    """
    assert inputs.gram is not None, "checked by form_clusters"
    gram, members = inputs.gram, list(part.devices)

    def compute() -> float:
        A = partitions.weights(part.devices)
        power = summed = np.eye(len(members))
        for _ in range(inputs.tau_a - 1):
            power = A @ power
            summed = summed + power
        return max(0.0, float(((summed @ gram[np.ix_(members, members)]) * summed).sum()))

    return partitions.remembered("drift", part, compute)


def _count(name: str, value: int) -> int:
    if not isinstance(value, Integral) or value < 1:
        raise ValueError(f"{name}={value!r:.40}: must be a positive integer")
    return int(value)


def _positive(name: str, value: float) -> float:
    if not (isinstance(value, Real) and value > 0 and math.isfinite(value)):
        raise ValueError(f"{name}={value!r:.40}: must be a finite number above 0")
    return float(value)


def _per_device(name: str, values: float | Sequence[float], n: int) -> np.ndarray:
    array = np.asarray(values, dtype=np.float64)
    if array.shape not in ((), (n,)) or not (np.isfinite(array).all() and (array >= 0).all()):
        raise ValueError(
            f"{name}: shape {array.shape}; must be finite and non-negative, a scalar or one "
            f"for each of {n} devices"
        )
    return np.broadcast_to(array, (n,))


def _gram(partitions: Partitions, gradients: np.ndarray | None) -> np.ndarray:
    if gradients is None:
        raise ValueError(
            "gradients=None: accept=cycle needs them, (N, P), one row per device; pass the "
            "flattened initial gradients as form_clusters(gradients=...)"
        )
    array = np.asarray(gradients)
    if array.ndim != 2 or len(array) != partitions.devices or not np.isfinite(array).all():
        raise ValueError(
            f"gradients: shape {array.shape}; must be a finite (N, P) array, one row for each "
            f"of {partitions.devices} devices"
        )
    return gram_matrix(array, [part.devices for part in partitions.start()[0]])
