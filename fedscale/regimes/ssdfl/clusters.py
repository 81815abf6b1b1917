"""Group clients into well-connected clusters for SSD-FL (arXiv:2606.06687, Algorithms 1 and 2).

The algorithm starts from the connected components of the communication graph and repeatedly splits
a cluster in two. It then selects one of the intermediate clusterings in which every cluster's
conductance, a measure of connectivity, reaches a threshold. `rule="literal"` follows the paper as
printed; the default, `rule="sound"`, modifies it to recover known clusters in synthetic graphs. A
client without links forms a separate cluster and is exempt from the threshold.

The result does not depend on edge order or rounding noise. Client IDs only break ties, which occur
in symmetric graphs such as rings and grids.

`form_clusters` calls `_candidates` for the intermediate clusterings and `_select` to choose one.
The paper calls clients devices, and writes N for their number, S for the number of clusters and Φ
for conductance. Numbers in parentheses, such as (37), refer to its equations.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any

import networkx as nx
import numpy as np

from fedscale.regimes.ssdfl import heterogeneity
from fedscale.regimes.ssdfl.partitions import TIE_TOLERANCE, Partitions, Subgraph
from fedscale.regimes.ssdfl.scores import (
    ScoreInputs,
    cycle_score,
    make_score_inputs,
    stationarity_score,
    threshold,
)

if TYPE_CHECKING:
    import pandas as pd

log = logging.getLogger(__name__)

CHOICES = {
    "accept": ("first", "score", "cycle"),
    "split": ("cut", "maxmin"),
    "order": ("cure", "literal"),
    "threshold": ("plain", "with_tau_a"),
    "threshold_size": ("network", "cluster"),
}
"""The options of the algorithm, with their possible values.

A clustering is feasible if every cluster reaches its conductance threshold.

accept: which feasible clustering is selected. Ties go to the one with the fewest clusters.
    "first" takes the one with the fewest clusters.
    "score" takes the one whose clusters have the lowest mean convergence bound (28).
    "cycle" takes the one with the lowest convergence bound for a cycle of training and gossip (33).
split: where a cluster is cut in two.
    "cut" takes the weakest connection between the halves.
    "maxmin" maximizes the conductance of the worse half.
order: which cluster is split next.
    "literal" follows Algorithm 2.
    "cure" takes the least connected of the clusters that are below their threshold. Once there is
    no such cluster, splitting stops if accept="first", and otherwise follows Algorithm 2.
threshold: the formula of the conductance threshold.
    "plain" is (37).
    "with_tau_a" multiplies the gradient bound B in (37) by the number of training steps `tau_a`.
threshold_size: the cluster size that enters (37).
    "network" is the mean size ⌊N/S⌋.
    "cluster" is the cluster's own size.
"""
RULES = {
    "sound": {"accept": "first", "split": "cut", "order": "cure"},
    "literal": {"accept": "score", "split": "maxmin", "order": "literal"},
}
"""The options that each value of `rule` implies. Each can be overridden individually."""
COLUMNS = (
    "S",
    "clusters",
    "conductances",
    "lower_bounds",
    "thresholds",
    "score",
    "feasible",
    "chosen",
)


@dataclass(frozen=True)
class Clusters:
    """The clustering of clients that SSD-FL selected, and all candidates that it considered.

    Attributes:
        members: the sorted client IDs of each cluster, ordered by their first client.
        candidates: one row per candidate clustering, by increasing number `S` of clusters. A row
            has each cluster's conductance, a lower bound on it and its required minimum, the
            candidate's convergence bound (`score`), and whether it is `feasible` and `chosen`.
        warnings: caveats about the result, which are also logged at INFO level.
    """

    members: list[list[int]]
    candidates: pd.DataFrame
    warnings: tuple[str, ...]


def form_clusters(
    graph: nx.Graph,
    *,
    labels: Sequence[np.ndarray] | None = None,
    samples: Sequence[np.ndarray] | None = None,
    optimizers: Sequence[heterogeneity.Optimizer] | None = None,
    eta: float = 0.01,
    tau_a: int = 3,
    B: float = 1.0,
    gamma: float | Sequence[float] = 1.0,
    tolerance: float = 10.0,
    tau_r: int = 1,
    loss: float | Sequence[float] = math.log(10),
    gradients: np.ndarray | None = None,
    lazy: bool = False,
    rule: str = "sound",
    **rules: str,
) -> Clusters:
    """Partition the clients (devices) of a graph into well-connected clusters, as in SSD-FL.

    Args:
        graph: an undirected graph on the nodes 0 … N−1; self-loops are ignored.
        labels: each device's class labels; None assumes identical label distributions.
        samples: each device's (images, pixels) array in 0 … 1; None assumes identical inputs.
        optimizers: each device's (name, proximal coefficient, momentum); None if all are equal.
        eta: the learning rate.
        tau_a, tau_r: the intra-cluster training steps and global gossip steps per cycle.
        B: a bound on the norm of a device's gradient.
        gamma: the smoothness constant of the loss, as a scalar or one per device.
        tolerance: the tolerated disagreement between models; larger values allow weaker clusters.
        loss: the loss at the initial model, as a scalar or one per device.
        gradients: the (devices, parameters) initial gradients, needed only by `accept="cycle"`.
        lazy: whether gossip uses (I + W)/2 instead of the mixing matrix W.
        rule: "literal" follows the paper; "sound" takes the fewest well-connected clusters.
        rules: overrides of individual options; see `CHOICES`.

    Raises:
        ValueError: an option is unknown, or an argument has an invalid value or length.
    """
    options = _resolve_options(rule, rules)
    partitions = Partitions(graph, lazy)  # It analyzes and splits the clusters of this graph.
    # Only the bound for a whole cycle uses `tau_r` and `gradients`.
    by_cycle = options["accept"] == "cycle"
    # `inputs` holds the validated constants of the thresholds and the convergence bounds.
    inputs = make_score_inputs(
        partitions,
        labels=labels,
        samples=samples,
        optimizers=optimizers,
        eta=eta,
        tau_a=tau_a,
        tau_r=tau_r if by_cycle else 1,
        B=B,
        gamma=gamma,
        tolerance=tolerance,
        loss=loss,
        with_tau_a=options["threshold"] == "with_tau_a",
        per_cluster=options["threshold_size"] == "cluster",
        gradients=gradients,
        cycle=by_cycle,
    )
    candidates = _candidates(partitions, inputs, options)
    return _select(partitions, options, candidates)


def _resolve_options(rule: str, changes: dict[str, str]) -> dict[str, str]:
    """Return the value of every option in `CHOICES`: that of `rule`, unless `changes` has one."""
    if rule not in RULES:
        raise ValueError(
            f"rule={rule!r}: this clustering rule is unknown; choose from {', '.join(RULES)}"
        )
    options = {"threshold": "plain", "threshold_size": "network", **RULES[rule]}
    for key, value in changes.items():
        if key not in CHOICES:
            raise ValueError(
                f"{key}={value!r}: form_clusters() has no option of that name; choose from "
                f"{', '.join(CHOICES)}"
            )
        if value not in CHOICES[key]:
            raise ValueError(
                f"{key}={value!r}: this clustering option does not accept that value; choose from "
                f"{', '.join(CHOICES[key])}"
            )
        options[key] = value
    return options


def _candidates(
    partitions: Partitions, inputs: ScoreInputs, options: dict[str, str]
) -> list[dict[str, Any]]:
    """Repeatedly split the clusters of clients, following Algorithm 1 of the SSD-FL paper.

    Return one row of `Clusters.candidates` for each intermediate clustering.
    """
    # The clustering starts as the connected components, without the isolated clients. A cluster is
    # a `Subgraph`, with its client IDs in `devices` and its conductance in `phi`.
    clusters, isolated = partitions.start()
    if not clusters:
        return []
    num_linked_clients = sum(len(cluster.devices) for cluster in clusters)
    singletons = [partitions.part((device,)) for device in isolated]
    scale = _conductance_scale(partitions)
    score_clustering = cycle_score if options["accept"] == "cycle" else stationarity_score
    stops_when_feasible = options["order"] == "cure" and options["accept"] == "first"
    candidates: list[dict[str, Any]] = []
    while True:
        size_threshold = partial(
            threshold, inputs, devices=num_linked_clients, clusters=len(clusters)
        )
        thresholds = [size_threshold(len(cluster.devices)) for cluster in clusters]
        meets_threshold = [
            _meets_threshold(cluster, min_conductance, scale)
            for cluster, min_conductance in zip(clusters, thresholds, strict=True)
        ]
        with_singletons = [*clusters, *singletons]
        candidates.append(
            {
                "S": len(clusters),
                "clusters": sorted(list(cluster.devices) for cluster in with_singletons),
                "conductances": [cluster.phi for cluster in clusters],
                # By Cheeger's inequality, Φ ≥ (1 − λ₂) / 2, where λ₂ is the second largest
                # eigenvalue of the cluster's mixing matrix.
                "lower_bounds": [(1 - cluster.lambda2) / 2 for cluster in clusters],
                "thresholds": thresholds,
                "score": score_clustering(inputs, partitions, with_singletons),
                "feasible": all(meets_threshold),
            }
        )
        # A cluster of one client has Φ = 0, so this and all later clusterings are infeasible.
        if any(len(cluster.devices) == 1 for cluster in clusters):
            return candidates
        if all(meets_threshold) and stops_when_feasible:
            return candidates
        clusters = _split_one(partitions, options, clusters, meets_threshold, size_threshold)


def _conductance_scale(partitions: Partitions) -> float:
    """Return the factor that makes a conductance comparable with its threshold.

    Lazy mixing halves every link's weight, and therefore the conductance. The factor undoes that.
    """
    return 2.0 if partitions.lazy else 1.0


def _meets_threshold(cluster: Subgraph, min_conductance: float, scale: float) -> bool:
    """Return whether a cluster's conductance, multiplied by `scale`, reaches `min_conductance`."""
    if scale * cluster.phi < min_conductance - TIE_TOLERANCE:
        return False
    if cluster.exact:
        return True
    # For a large cluster, `phi` is only an upper bound on the conductance. The threshold is meant
    # to guarantee a spectral gap 1 − λ₂ of at least half its square (35), so that is checked here.
    return scale * (1 - cluster.lambda2) >= min_conductance * min_conductance / 2 - TIE_TOLERANCE


def _split_one(
    partitions: Partitions,
    options: dict[str, str],
    clusters: list[Subgraph],
    meets_threshold: list[bool],
    size_threshold: Callable[[int], float],
) -> list[Subgraph]:
    """Return the next clustering, in which two halves replace one of the `clusters`.

    `meets_threshold` has one flag per cluster. `size_threshold` returns this clustering's
    conductance threshold for a cluster of a given size.
    """
    # Sort by conductance. After rounding, values that differ only by floating-point noise are
    # equal, and the smallest client ID decides.
    weakest_first = sorted(
        clusters, key=lambda cluster: (round(cluster.phi, 12), cluster.devices[0])
    )
    below_threshold = {
        cluster.devices
        for cluster, passes in zip(clusters, meets_threshold, strict=True)
        if not passes
    }
    if options["order"] == "cure" and below_threshold:
        to_split = next(cluster for cluster in weakest_first if cluster.devices in below_threshold)
        halves = partitions.split(to_split, options["split"])
    else:
        to_split, halves = _split_by_algorithm2(
            partitions, options["split"], weakest_first, size_threshold
        )
    unsplit = [cluster for cluster in clusters if cluster is not to_split]
    return sorted([*unsplit, *halves], key=lambda cluster: cluster.devices[0])


def _split_by_algorithm2(
    partitions: Partitions,
    split_rule: str,
    weakest_first: list[Subgraph],
    size_threshold: Callable[[int], float],
) -> tuple[Subgraph, tuple[Subgraph, Subgraph]]:
    """Return the next cluster to split and its halves, by Algorithm 2 of the SSD-FL paper.

    `weakest_first` lists the clusters by increasing conductance. The first whose halves both reach
    the conductance threshold is chosen. If there is none, the least connected cluster is chosen.
    """
    scale = _conductance_scale(partitions)

    def reaches_threshold(half: Subgraph) -> bool:
        """Compare only the conductance, without the spectral gap of `_meets_threshold`."""
        min_conductance = size_threshold(len(half.devices))
        return scale * half.phi >= min_conductance - TIE_TOLERANCE

    for cluster in weakest_first:
        halves = partitions.split(cluster, split_rule)
        if all(reaches_threshold(half) for half in halves):
            return cluster, halves
    least_connected = weakest_first[0]
    return least_connected, partitions.split(least_connected, split_rule)


def _select(
    partitions: Partitions, options: dict[str, str], candidates: list[dict[str, Any]]
) -> Clusters:
    """Choose one of the candidate clusterings, and log any warnings about it."""
    _, isolated = partitions.start()
    warnings = []
    if isolated:
        warnings.append(f"{len(isolated)} isolated device(s): each is a cluster of its own")
    if candidates:
        best, choice_warnings = _best_candidate(candidates, options["accept"])
        warnings += choice_warnings
    else:  # No client has a link.
        best = {"clusters": [[device] for device in isolated]}
    for line in warnings:
        log.info("cluster formation: %s", line)
    for candidate in candidates:
        candidate["chosen"] = candidate is best
    import pandas as pd  # takes a third of a second to load

    return Clusters(
        best["clusters"], pd.DataFrame(candidates, columns=list(COLUMNS)), tuple(warnings)
    )


def _best_candidate(
    candidates: list[dict[str, Any]], accept: str
) -> tuple[dict[str, Any], list[str]]:
    """Return the candidate clustering that the option `accept` selects, and warnings about it.

    The `candidates` are ordered by increasing number of clusters.
    """
    feasible = [candidate for candidate in candidates if candidate["feasible"]]
    if not feasible:
        # Maximize the lowest conductance of any cluster. In a tie, fewer clusters win.
        best = max(
            candidates,
            key=lambda candidate: (round(min(candidate["conductances"]), 12), -candidate["S"]),
        )
        # The text has no threshold, which varies by seed, because a sweep prints equal texts once.
        return best, [
            "no partition reaches its conductance threshold, so the clustering whose worst cluster "
            "is best connected is used"
        ]
    if accept == "first":
        return feasible[0], []
    # Take the first clustering whose convergence bound is the lowest, up to rounding.
    lowest = min(candidate["score"] for candidate in feasible)
    best = next(
        candidate for candidate in feasible if candidate["score"] <= lowest * (1 + TIE_TOLERANCE)
    )
    if math.isinf(lowest):
        return best, [
            "the convergence bound is infinite for every feasible partition, so the one "
            "with the fewest clusters is used; a lower learning rate can make it finite"
        ]
    return best, []
