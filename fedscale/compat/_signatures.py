"""Adapters for the papers' functions whose arguments have changed since the first two releases.

The decorator `@backward_compatible("_signatures.NAME")` routes every call of a function through the
adapter NAME, which receives that function as `original`. The adapter recognizes an old call by the
number, names or types of the arguments, and passes any other call on unchanged.

The public functions without `original`, at the end of the file, replace removed ones.
`compat.aliases` maps the old names to them.

The papers are D-FROST, PFPT (prompt aggregation), AFL and FedOPAL (feature statistics), and SSD-FL
(clustered gossip).
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import numpy as np

from fedscale.lazy import torch
from fedscale.steps.step import Step


def theorem_1(original: Any, *args: Any, **kwargs: Any) -> Any:
    """Evaluate D-FROST's Theorem 1; for a list of solver results, return the means by name."""
    # The old first argument is `trace`, a list of the optimal transport solver's results.
    if "trace" in kwargs:
        args = (kwargs.pop("trace"),)
    is_old_call = bool(args) and isinstance(args[0], list | tuple)
    if not is_old_call:
        return original(*args, **kwargs)
    trace, *other_args = args
    if not trace:
        return {}
    # Today's function takes one solver result, and returns one row of `columns` per client. Any
    # non-zero `tolerance` makes it ignore the iterations after the solver has stopped early.
    rows = torch.cat([original(result, *other_args, **kwargs, tolerance=1) for result in trace])
    columns = ("objective", "delta", "bound")
    means = dict(zip(columns, rows.mean(0).tolist(), strict=True))
    return means | {"clients": len(rows)}


def merge_neighbourhoods(original: Any, *args: Any, trace: Any = None, **kwargs: Any) -> Any:
    """Aggregate prompts by optimal transport, appending the solver's results to a list `trace`."""
    if trace is not None:
        # Today's function passes each result to the callback `watch` instead.
        kwargs["watch"] = lambda clients, merged: trace.append(merged)
    return original(*args, **kwargs)


def assign(original: Any, *args: Any, **kwargs: Any) -> Any:
    """Match prompts to candidates, given either their scores or all clients' sets of prompts."""
    if len(args) + len(kwargs) == 1:  # Today's function takes only the scores.
        return original(*args, **kwargs)
    return _assign_sets(*args, **kwargs)


def _assign_sets(
    sets: Sequence[Any], candidates: Any, scale: Any, use: Any, before: Any = None
) -> Any:
    """Match each client's prompts in turn; return the candidate index of every prompt.

    Args:
        sets: one (prompts, d) tensor per client.
        candidates: (candidates, d) the candidates for the aggregated prompts.
        scale: the weights of the network that predicts a candidate's standard deviations.
        use: the weights of the network that predicts whether a client uses a candidate.
        before: this function's previous result, or None for the first matching.
    """
    from fedscale.merge import pfpt

    sizes = [len(prompts) for prompts in sets]
    previous_matches = [None] * len(sets) if before is None else before.split(sizes)
    matches = []
    for prompts, previous in zip(sets, previous_matches, strict=True):
        scores = pfpt.scores(prompts, candidates, previous, scale, use)
        matches.append(pfpt.assign(scores))
    return torch.cat(matches)


def log_densities(original: Any, *args: Any, **kwargs: Any) -> Any:
    """Return the log-densities of one set of prompts, or a list of them for a list of sets."""
    # The old first argument is `sets`, a list with one tensor of prompts per client.
    if "sets" in kwargs:
        args = (kwargs.pop("sets"),)
    if args and isinstance(args[0], list | tuple):
        return [original(prompts, *args[1:], **kwargs) for prompts in args[0]]
    return original(*args, **kwargs)


def client_statistics(original: Any, *args: Any, **kwargs: Any) -> Any:
    """Sum the feature statistics of one client, or of several if their `sizes` are given."""
    # An old call has four arguments, and today's are (chunks, width, num_classes).
    if len(args) + len(kwargs) < 4:
        return original(*args, **kwargs)
    return _stacked_statistics(*args, **kwargs)


def _stacked_statistics(
    chunks: Iterable[Any], sizes: Sequence[int], width: int, num_classes: int
) -> Any:
    """Return the feature statistics with one row per client.

    `chunks` yields (features, labels) batches with `width` features per sample. The first
    `sizes[0]` samples belong to client 0, the next `sizes[1]` to client 1, and so on.
    """
    from fedscale.local import statistics

    # The statistics of no samples are a named tuple of zero tensors. `totals` has one tensor per
    # statistic, with a row of zeros for each client.
    zeros = [statistics.client_statistics((), width, num_classes) for _ in sizes]
    totals = [torch.stack(field) for field in zip(*zeros, strict=True)]
    ends = np.cumsum(sizes)
    start = 0
    for features, labels in chunks:
        positions = np.arange(start, start + len(labels))
        start += len(labels)
        # A chunk may span several clients; this is the client of each of its samples.
        clients = np.searchsorted(ends, positions, side="right")
        # Samples beyond the last client are skipped here and reported below.
        for client in np.unique(clients[clients < len(sizes)]).tolist():
            rows = torch.from_numpy(clients == client)
            chunk = (features[rows], labels[rows])
            sums = statistics.client_statistics([chunk], width, num_classes)
            for total, value in zip(totals, sums, strict=True):
                total[client] += value
    if start != ends[-1]:
        raise ValueError(f"sizes: the chunks hold {start} samples instead of {ends[-1]}")
    return statistics.Statistics(*totals)


def within(network: Any, clusters: Sequence[Sequence[int]]) -> Any:
    """Return a graph without the edges between clusters, given each cluster's nodes."""
    from fedscale.regimes.ssdfl.cycles import intra_cluster_graph

    cluster_of = {node: number for number, cluster in enumerate(clusters) for node in cluster}
    return intra_cluster_graph(network, [cluster_of[node] for node in range(len(network))])


def watch(step: Any, clusters: Any, eta: float, before: Any, after: Any) -> dict[str, Any]:
    """Measure the terms of SSD-FL's bounds in one step; see `bounds.measure_step`."""
    from fedscale.regimes.ssdfl.bounds import measure_step

    # `step` needs only a round number and a mixing matrix, from which today's `Step` is built.
    return measure_step(clusters, eta, Step(round=step.round, weights=step.weights), before, after)


def prompt_counts(block: Mapping[str, np.ndarray], count: int = 0) -> np.ndarray:
    """Return each client's number of prompts. `count` never had an effect."""
    from fedscale.engine import blocks

    return blocks.prompt_counts(block)
