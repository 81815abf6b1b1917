"""The edges and the mixing matrix of a round, from a built-in or custom topology.

A custom topology overrides `Graph.draw`, which returns a NetworkX graph or a matrix, or
`Graph.network`, which returns a round's final graph. Built-in topologies override neither and give
an `EdgeList`. `run.regime` is the communication protocol, and M the number of clients.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.core.lazy import nx
from fedscale.core.part import RunSettings
from fedscale.regimes.graphs.base import Graph, draw_graph, sample_graph
from fedscale.regimes.graphs.mixing import sparse_metropolis
from fedscale.regimes.graphs.topology import EdgeList, is_mixing_matrix, mask_links

if TYPE_CHECKING:
    from scipy.sparse import csr_array


def _sample(graph: Graph, run: RunSettings, round: int) -> Any:
    """Return a round's `EdgeList`, or a custom topology's NetworkX graph or CSR mixing matrix."""
    overrides_network = type(graph).network is not Graph.network
    return graph.network(run, round) if overrides_network else sample_graph(graph, run, round)


def round_edges(run: RunSettings, round: int = 0) -> EdgeList:
    """Return the communication graph of a round as an `EdgeList`, without failed links."""
    return EdgeList.of(_sample(run.graph, run, round))


def gossip_matrix(
    run: RunSettings, active: np.ndarray, round: int, lazy: bool = False
) -> csr_array:
    """Return the (M, M) mixing matrix of a gossip round.

    The weights are Metropolis weights, unless a custom topology returns its own mixing matrix.

    Args:
        run: the run's configuration.
        active: (M,) mask of the participating clients; all others are isolated.
        round: the round number, from 1.
        lazy: return (I + W) / 2.
    """
    from scipy import sparse

    drawn = _draw_for_participants(run, active, round)
    if isinstance(drawn, EdgeList):
        return sparse_metropolis(drawn, lazy)
    # `mask_links` moves the weights of the links with idle clients to the diagonal.
    weights = mask_links(drawn, EdgeList.of(drawn).induced(active))
    return (weights + sparse.eye_array(len(active), format="csr")) / 2 if lazy else weights


def _draw_for_participants(
    run: RunSettings, active: np.ndarray, round: int
) -> EdgeList | csr_array:
    """Return the edges between the `active` clients, or a custom topology's (M, M) matrix."""
    from scipy import sparse

    graph = run.graph
    participants = np.flatnonzero(active)
    clients = len(active)
    # `among` returns the topology for fewer clients, or None if there is none.
    participant_graph = (
        graph.among(len(participants)) if graph.resample and len(participants) < clients else None
    )
    if participant_graph is None:  # Draw on all clients, and remove the edges of the idle ones.
        drawn = _sample(graph, run, round)
        return drawn if sparse.issparse(drawn) else EdgeList.of(drawn).induced(active)

    # Draw on the participants only, and map the nodes to their client IDs.
    data = run.data.model_copy(update={"clients": len(participants)})
    drawn = _sample(participant_graph, run.model_copy(update={"data": data}), round)
    if sparse.issparse(drawn):
        entries = drawn.tocoo()
        positions = participants[entries.row], participants[entries.col]
        return sparse.csr_array((entries.data, positions), shape=(clients, clients))
    return EdgeList.of(drawn).relabelled(participants, clients)


def first_custom_draw(run: RunSettings) -> Any:
    """Return the graph or matrix that a custom topology's `draw` method produces for round 1.

    Return None if the run has no custom `draw` method or if that method fails.
    """
    graph = run.graph
    if graph is None or type(graph).draw is Graph.draw:
        return None
    try:
        # Round 1 uses the random stream 1 if the graph is resampled, and 0 if it is fixed.
        return draw_graph(graph, run.data.clients, run.stream("graph", int(graph.resample)))
    except Exception:  # The run reports the error, with its location, when it draws the graph.
        return None


def _accepts_matrix(run: RunSettings) -> bool:
    """Return whether a mixing matrix from `draw` would reach the protocol with its weights."""
    return run.regime.key == "gossip" and type(run.graph).network is Graph.network


def uses_custom_weights(run: RunSettings) -> bool:
    """Return whether the run's gossip weights come from a user-defined mixing matrix."""
    return is_mixing_matrix(first_custom_draw(run)) and _accepts_matrix(run)


def topology_warnings(run: RunSettings) -> list[str]:
    """Return warnings if a user's topology is disconnected or loses its directions or weights."""
    return _disconnection_warnings(run) or _conversion_warnings(run)


def _disconnection_warnings(run: RunSettings) -> list[str]:
    """Return a warning if the edges of `graph.name=edge_list` do not connect all clients."""
    if run.graph is None or run.graph.key != "edge_list":
        return []
    is_clustered_protocol = bool(run.regime.cycles)  # such as SSD-FL
    if is_clustered_protocol:
        return []
    components = round_edges(run).components()
    if len(components) <= 1:
        return []
    return [
        f"{run.graph.as_setting}: no path connects client 0 and client {components[1][0]}, "
        "so their models are never averaged; add edges, check data.clients, or set "
        "graph.connect=bridge"
    ]


def _conversion_warnings(run: RunSettings) -> list[str]:
    """Return a warning if the run discards the directions or weights of a custom `draw`."""
    drawn = first_custom_draw(run)
    if drawn is None:
        return []
    if is_mixing_matrix(drawn) and _accepts_matrix(run):
        return []
    if isinstance(drawn, nx.Graph):
        loses_directions = False
        # Only a built-in protocol has a `key`. A custom one gets the graph with its weights.
        loses_weights = run.regime.key and any(
            weight != 1 for *_, weight in drawn.edges(data="weight", default=1)
        )
    else:  # A sparse matrix
        loses_directions = ((drawn != 0) != (drawn.T != 0)).nnz > 0
        loses_weights = (drawn.data != 1).any()
    changes = ["directed edges are made symmetric"] if loses_directions else []
    changes += ["edge weights are ignored"] if loses_weights else []
    if not changes:
        return []
    return [
        f"{run.graph.as_setting}: {' and '.join(changes)}; to keep them, use regime.name=gossip "
        "and return a mixing matrix from draw() (fractional weights, each row summing to 1)"
    ]
