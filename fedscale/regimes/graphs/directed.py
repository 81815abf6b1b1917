"""Directed topologies and their push-sum weights. An arc (u, v) means that u sends to v.

The classes are the built-in directed topologies, and each one's `key` is its value of `graph.name`.
`push_matrix` turns any topology, directed or not, into the mixing matrix of the push-sum protocol.
The two `require_*` functions check that a run's topology suits its protocol, `run.regime`.
"""

from __future__ import annotations

from collections.abc import Set
from typing import TYPE_CHECKING, Any, ClassVar

import numpy as np
from pydantic import model_validator

from fedscale.core.lazy import nx
from fedscale.core.part import RunSettings
from fedscale.data.partition.client_names import possible_names, with_names
from fedscale.data.settings_files import is_readable, with_file_hash
from fedscale.regimes.graphs.base import Graph, draw_graph
from fedscale.regimes.graphs.edge_file import (
    NodeNames,
    differs_from_legacy,
    graph_with_repeated_labels,
    read_edges,
)
from fedscale.regimes.graphs.rounds import first_custom_draw, round_edges
from fedscale.regimes.graphs.topology import EdgeList

if TYPE_CHECKING:
    from scipy.sparse import csr_array

    from fedscale.data.catalogue import Dataset
    from fedscale.data.component import Data

CONNECTING_ROUNDS = 64
"""A time-varying digraph must be strongly connected by the arcs of this many rounds together."""


class Directed(Graph):
    """Base class of built-in topologies with deterministic, possibly one-way edges."""

    def arcs(self, clients: int, round: int) -> np.ndarray:
        """Return the directed edges of a round as (sender, receiver) rows; rounds count from 1."""
        raise NotImplementedError

    def _draw_edges(self, clients: int, rng: np.random.Generator) -> EdgeList:
        """Return the arcs of round 1 as undirected links, for protocols other than push-sum."""
        return EdgeList.from_pairs(clients, self.arcs(clients, 1))

    @property
    def readable(self) -> bool:
        """Whether the edges can be loaded; False if their file is missing or has changed."""
        return True

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return {setting: reason} for the graph settings that have no effect in this run.

        Push-sum uses this topology's edges as given, so it ignores `resample` and `connect`.
        """
        ignored = ("resample", "connect") if run.regime.key == "push_sum" else ()
        return dict.fromkeys(ignored, f"{self.as_setting} is not random")

    def check(self, run: RunSettings) -> None:
        """Reject a graph with one-way edges unless the run uses push-sum, which supports them."""
        if run.regime.key != "push_sum" and self.readable:
            adjacency = _adjacency(run.data.clients, self.arcs(run.data.clients, 1))
            has_one_way_edge = (adjacency != adjacency.T).nnz > 0
            if has_one_way_edge:
                raise _needs_symmetry(run)


class DirectedRing(Directed):
    """A directed ring: client u sends to client u + 1."""

    key: ClassVar[str] = "directed_ring"

    def arcs(self, clients: int, round: int) -> np.ndarray:
        """Return the (sender, receiver) pairs that link each client to the next on the ring."""
        return _hops(clients, [1])


class Exponential(Directed):
    """The directed exponential graph: client u sends to u + 1, u + 2, u + 4 and so on."""

    key: ClassVar[str] = "exponential"

    one_peer: bool = True
    """Use one of these distances per round, in turn, instead of all of them."""

    @property
    def offers(self) -> Set[str]:
        """Return the properties of this topology that other components may require.

        With `one_peer`, the graph changes every round, so the property "one graph" is absent.
        """
        return frozenset() if self.one_peer else super().offers

    def arcs(self, clients: int, round: int) -> np.ndarray:
        """Return a round's (sender, receiver) pairs, whose IDs differ by powers of two."""
        # The distances are the powers of two below `clients`, such as 1, 2 and 4 for 8 clients.
        num_distances = max(1, (clients - 1).bit_length())
        distances = [2**power for power in range(num_distances)]
        if self.one_peer:
            return _hops(clients, [distances[(round - 1) % num_distances]])
        return _hops(clients, distances)


def _hops(clients: int, distances: list[int]) -> np.ndarray:
    """Return the arcs from every client u to u + d, modulo `clients`, for each distance d."""
    nodes = np.arange(clients)
    return np.concatenate([np.stack([nodes, (nodes + d) % clients], 1) for d in distances])


class GivenEdges(Directed):
    """A fixed topology from a file or a NetworkX graph."""

    key: ClassVar[str] = "edge_list"
    derived: ClassVar[tuple[str, ...]] = ("sha256",)

    file: str = ""
    """Path of an edge list with a `sender receiver` pair of client IDs or names per line, of an
    adjacency matrix, or of a GML or GraphML file."""
    sha256: str = ""
    """Hash of the file, which is set automatically and replaces its path in the run ID."""
    edges: str = ""
    """The edges as text instead of a file, such as `0-1 1-2 2-0` or `oslo-rome`."""
    directed: bool = True
    """Whether an edge carries messages only from its first client to its second."""

    _names: NodeNames | None = NodeNames()
    """The client names that the edges may use instead of IDs, which `_for_data` sets.

    The default has no names, which suits clients that only have IDs. None means that the names are
    unknown, because the data is not on this machine.
    """
    _legacy: bool = False
    """Whether the node labels are read as in the stored runs that have no `correction`."""

    @model_validator(mode="before")
    @classmethod
    def _identify_file(cls, values: Any) -> Any:
        """Make the path in `file` absolute, and set `sha256`."""
        return with_file_hash(values, "graph")

    @property
    def correction(self) -> str:
        """A label in the run ID if taking repeated node labels for clients gives other edges."""
        names = self._names or NodeNames()
        is_corrected = not self._legacy and differs_from_legacy(self.file, self.sha256, names)
        return "repeated labels name no clients" if is_corrected else ""

    def without_correction(self) -> GivenEdges:
        """Return this topology as a stored run without a `correction` reads it."""
        stored = self.model_copy()
        stored._legacy = graph_with_repeated_labels(self.file, self.sha256) is not None
        return stored

    def _for_data(self, data: Data) -> Graph:
        """Return this topology with the names of the data's clients; `RunConfig` calls this."""
        # Natural clients are those that the dataset defines, such as hospitals. Clients that come
        # from partitioning a dataset have only IDs.
        client_names = data._names_in_data() if data._keeps_natural_clients else []
        if client_names is None:  # The data is not on this machine.
            # Any names from the machine that planned the run stay valid.
            has_default_names = self._names == NodeNames()
            return self._with_names(None) if has_default_names else self

        held_out_names = tuple(data._test_clients()) if client_names else ()
        training_names = tuple(name for name in client_names if name not in held_out_names)
        return self._with_names(NodeNames(training_names, held_out_names))

    def _for_stored_run(self, training: tuple[str, ...], test_client: str) -> GivenEdges:
        """Return this topology for results, which store only the names of the training clients."""
        held_out = tuple(name for name in possible_names(test_client) if name not in training)
        return self._with_names(NodeNames(training, held_out))

    def _with_names(self, names: NodeNames | None) -> GivenEdges:
        """Return a copy with these client names, or with unknown ones if `names` is None."""
        named = self.model_copy()
        named._names = names
        return named

    def _read(self, clients: int) -> tuple[np.ndarray, list[str]]:
        """Return the edges as (sender, receiver) rows, and the warnings about them."""
        names = self._names or NodeNames()
        return read_edges(self.file, self.sha256, self.edges, clients, names, self._legacy)

    @property
    def readable(self) -> bool:
        """Whether the clients' names are known, and any file is unchanged and readable."""
        return self._names is not None and (not self.file or is_readable(self.file, self.sha256))

    def arcs(self, clients: int, round: int) -> np.ndarray:
        """Return the user's edges as (sender, receiver) rows, in both directions if undirected."""
        if bool(self.file) == bool(self.edges):
            raise ValueError(
                f"{self.as_setting}: set either graph.file or graph.edges, but not both; for "
                "example, graph.edges='0-1 1-2 2-0'"
            )
        pairs, _ = self._read(clients)
        return pairs if self.directed else np.concatenate([pairs, pairs[:, ::-1]])

    def _warnings(self, run: RunSettings, dataset: Dataset) -> list[str]:
        _, warnings = self._read(run.data.clients)
        return warnings


def push_matrix(run: RunSettings, round: int) -> csr_array:
    """Return a round's column-stochastic push-sum matrix.

    Each client splits its weight equally between itself and its links that have not failed.
    """
    arcs = _directed_arcs(run, round)
    if arcs is None:
        # The graph is undirected. `round_edges` omits its failed links, and each of the others
        # becomes two arcs.
        pairs = round_edges(run, round).pairs
        arcs = np.concatenate([pairs, pairs[:, ::-1]])
    elif run.graph.link_drop:  # Each distinct arc fails with this probability.
        arcs = np.unique(arcs, axis=0)
        survives = run.stream("link_drop", round).random(len(arcs)) >= run.graph.link_drop
        arcs = arcs[survives]
    adjacency = _adjacency(run.data.clients, arcs)
    senders = adjacency.indices  # In a CSR matrix, this is the column of each stored entry.
    out_degrees = np.bincount(senders)  # These include the self-loops.
    adjacency.data /= out_degrees[senders]
    return adjacency


def _directed_arcs(run: RunSettings, round: int) -> np.ndarray | None:
    """Return a round's (sender, receiver) pairs before link failures; None if undirected."""
    graph = run.graph
    clients = run.data.clients
    # A custom topology overrides `Graph.draw`, which the built-in ones never do.
    is_built_in = type(graph).draw is Graph.draw
    if is_built_in:
        return graph.arcs(clients, round) if isinstance(graph, Directed) else None

    # Unless the graph is resampled, every round draws it with the same random numbers.
    rng = run.stream("graph", round if graph.resample else 0)
    drawn = draw_graph(graph, clients, rng)  # a NetworkX graph or a mixing matrix
    if not isinstance(drawn, nx.Graph):
        raise ValueError(
            f"{graph.as_setting}: draw() returned a matrix, but {run.regime.as_setting} computes "
            "its own mixing weights; return a networkx.DiGraph instead"
        )
    if not drawn.is_directed():
        return None
    return np.array(list(drawn.edges()), np.int64).reshape(-1, 2)


def _adjacency(clients: int, arcs: np.ndarray) -> csr_array:
    """Return the sparse adjacency matrix of directed edges, with self-loops added.

    Rows are receivers and columns are senders.
    """
    from scipy.sparse import csr_array

    self_loops = _hops(clients, [0])
    senders, receivers = np.concatenate([arcs, self_loops]).T
    adjacency = csr_array((np.ones(len(senders)), (receivers, senders)), shape=(clients, clients))
    adjacency.sum_duplicates()
    adjacency.data[:] = 1  # An arc that is listed several times counts once.
    return adjacency


def require_strongly_connected(run: RunSettings) -> None:
    """Check that every client can reach every other client in a directed topology.

    Otherwise, raise a ValueError that names two clients without a path between them.
    """
    graph = run.graph
    clients = run.data.clients
    if isinstance(graph, Directed):
        if not graph.readable:
            return
    elif first_custom_draw(run) is None:
        # The graph is built in and undirected, or its custom `draw` fails, which the run reports.
        return

    # The arcs of successive rounds are added up, until they connect all clients. That is the
    # case once every client has both a path to client 0 and a path from it.
    accumulated = _adjacency(clients, np.empty((0, 2), np.int64))
    for round in range(1, CONNECTING_ROUNDS + 1):
        arcs = _directed_arcs(run, round)
        if arcs is None:  # The custom graph is undirected.
            return
        accumulated = accumulated + _adjacency(clients, arcs)
        # The rows are receivers, so a search of the matrix goes against the direction of the arcs,
        # and a search of its transpose follows them.
        no_path_to_0 = _unreachable_from_0(accumulated, clients)
        no_path_from_0 = _unreachable_from_0(accumulated.T, clients)
        if len(no_path_to_0) == 0 and len(no_path_from_0) == 0:
            return
    if len(no_path_from_0):
        raise _missing_path(run, sender=0, receiver=int(no_path_from_0[0]))
    raise _missing_path(run, sender=int(no_path_to_0[0]), receiver=0)


def _missing_path(run: RunSettings, sender: int, receiver: int) -> ValueError:
    """Return the error for two clients without a path, with their names if these are known."""
    graph = run.graph
    ends = f"client {sender} to client {receiver}"
    names = graph._names if isinstance(graph, GivenEdges) else None
    if names is not None and len(names.training) == run.data.clients:
        ends = with_names(ends, names.training)  # "client 2" becomes "client 2 (oslo)".
        if names.held_out:
            ends += f" once data.test_client removes {' and '.join(names.held_out)}"
    return ValueError(
        f"{graph.as_setting}: the graph is not strongly connected, because no path leads from "
        f"{ends}; add the missing edges"
    )


def _unreachable_from_0(matrix: Any, clients: int) -> np.ndarray:
    """Return the nodes that a search from node 0 misses; sparse entry (u, v) leads from u to v."""
    from scipy.sparse.csgraph import breadth_first_order

    visited, _ = breadth_first_order(matrix, 0)
    return np.delete(np.arange(clients), visited)


def require_undirected(run: RunSettings) -> None:
    """Raise a ValueError if a custom topology is directed but the protocol needs two-way links.

    Custom protocols are not checked.
    """
    is_custom_protocol = bool(run.regime.origin)
    if is_custom_protocol:
        return
    # `Graph.network` builds the graph from the result of `draw`. If a topology overrides it, that
    # result may not be the graph that the run uses.
    if type(run.graph).network is not Graph.network:
        return
    drawn = first_custom_draw(run)  # a NetworkX graph, a matrix, or None if there is no draw
    if hasattr(drawn, "is_directed") and drawn.is_directed():
        raise _needs_symmetry(run)


def _needs_symmetry(run: RunSettings) -> ValueError:
    """Return the error for a directed graph under a protocol that needs two-way links."""
    is_edge_list = isinstance(run.graph, GivenEdges)
    subject = "the edges are read as" if is_edge_list else "the graph is"
    remedy = "set graph.directed=false" if is_edge_list else "choose an undirected graph"
    return ValueError(
        f"{run.graph.as_setting}: {subject} directed, but {getattr(run, 'method', 'this run')} "
        f"({run.regime.as_setting}) needs symmetric weights; {remedy}, or use sgp (stochastic "
        "gradient push)"
    )
