"""Count the peers that must receive a client's compressed gossip messages.

In CHOCO-SGD, the neighbours of a client keep an estimate of its model, which is the sum of all
corrections that the client has sent. A peer that becomes a neighbour in a later round needs the
earlier corrections too. The traffic therefore depends on all peers that may ever be neighbours.
"""

from __future__ import annotations

import numpy as np

from fedscale.core.part import RunSettings, has_custom_hook
from fedscale.regimes.graphs.rounds import round_edges


def count_possible_neighbours(run: RunSettings, warnings: set[str]) -> np.ndarray | None:
    """Return for each client the number of peers that may receive its model in any round.

    The result is None if every round has the same neighbours.
    """
    # A protocol with a custom `steps` method may connect any clients, whatever the graph.
    if run.graph is None or has_custom_hook(run.regime, "steps"):
        return _all_other_clients(run, warnings)

    # `offers` is the set of the protocol's properties. This one means that it samples no clients.
    all_participate = "all clients" in run.regime.offers
    edges = round_edges(run).pairs  # (edges, 2) client IDs
    # A protocol with `cycles`, such as SSD-FL, keeps one graph, but a round may use only the edges
    # within clusters. `link_drop` is the probability that an edge fails in a round.
    has_fixed_graph = run.regime.cycles or not run.graph.resample
    uses_every_edge = all_participate and not run.regime.cycles and not run.graph.link_drop
    if has_fixed_graph and uses_every_edge:
        return None
    if has_fixed_graph:
        # A round uses only some edges, but any neighbour in the graph may be used in a later one.
        return np.bincount(edges.ravel(), minlength=run.data.clients)  # each client's degree
    # The graph is resampled in every round, so any client may become a neighbour. The exception is
    # a graph that always comes out the same, such as a complete graph, and is always used in full.
    if uses_every_edge and _is_same_in_every_round(run, edges):
        return None
    return _all_other_clients(run, warnings)


def _is_same_in_every_round(run: RunSettings, edges: np.ndarray) -> bool:
    """Return whether the graph of every round has exactly the given edges."""
    draws = (round_edges(run, round).pairs for round in range(1, run.rounds + 1))
    return all(np.array_equal(edges, pairs) for pairs in draws)


def _all_other_clients(run: RunSettings, warnings: set[str]) -> np.ndarray:
    """Return the neighbour counts of a complete graph, and add a warning about the traffic."""
    warnings.add(
        "neighbours can change between rounds, so compressed messages go to all other clients; "
        "set graph.resample=false to save bytes"
    )
    population = run.data.clients
    return np.full(population, population - 1)
