"""Warn if too few clients train some of the weights with which an algorithm is scored.

An algorithm opts in with a class attribute. `_has_nested_widths` means that clients train
sub-models of several widths (`levels`), as in HeteroFL. `_has_private_weights` means that some
weights never leave a client, as in FedPer. In a run's configuration (`run`), `data.key` names the
partition, and `regime` is the communication protocol, whose `origin` is None unless it is custom.
"""

from __future__ import annotations

from typing import Any

_ENOUGH_FULL_WIDTH_CLIENTS = 10


def sampling_warnings(run: Any) -> list[str]:
    """Return the warnings that follow from what the run's algorithm declares about its weights."""
    return _never_sampled(run) + _few_at_full_width(run)


def _few_at_full_width(run: Any) -> list[str]:
    """Return a warning if the algorithm `_has_nested_widths`, and few clients train the widest.

    Such an algorithm divides the clients equally among its `levels`.
    """
    algorithm = run.algorithm
    data = run.data
    has_several_widths = getattr(algorithm, "_has_nested_widths", False) and algorithm.levels != 1
    if not has_several_widths:
        return []
    full_width_clients = (data.clients + algorithm.levels - 1) // algorithm.levels
    if _has_skewed_labels(data) and full_width_clients < _ENOUGH_FULL_WIDTH_CLIENTS:
        return [
            f"{algorithm.as_setting}: only {full_width_clients} client(s) with skewed labels train "
            "the full width, so the scored model may be worse than its sub-models; use more "
            "clients or fewer algorithm.levels"
        ]
    return []


def _has_skewed_labels(data: Any) -> bool:
    """Return whether a partition gives each client few classes, or has a Dirichlet α ≤ 1."""
    if data.key in ("extreme", "labels_per_client"):
        return True
    return hasattr(data, "alpha") and bool(data.alpha <= 1)


def _never_sampled(run: Any) -> list[str]:
    """Return a warning if the algorithm `_has_private_weights` and a client is never sampled."""
    regime = run.regime
    if not getattr(run.algorithm, "_has_private_weights", False):
        return []
    if getattr(run.algorithm, "refit_before_eval", False):
        return []
    # Privacy, simulated devices and other protocols may choose the clients in other ways.
    if regime.origin or run.privacy or run.devices or regime.key not in ("server", "gossip"):
        return []
    if not regime.samples_clients:  # All clients train in every round.
        return []
    # Repeat the draws with which the run will choose each round's clients.
    sampled: set[int] = set()
    for round in range(1, run.rounds + 1):
        sampled.update(regime.sample_cohort(run, round).ids.tolist())
        if len(sampled) == run.data.clients:
            return []
    return [
        f"{run.algorithm.as_setting}: {run.data.clients - len(sampled):,} of {run.data.clients:,} "
        "clients are never sampled, so they are scored with untrained private weights; raise "
        "rounds, or sample more clients per round"
    ]
