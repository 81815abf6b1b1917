"""Communication topologies: the `Graph` component and the built-in graph families.

A built-in family implements `_draw_edges`, which returns an `EdgeList`: an undirected graph as an
array of node pairs. A custom topology overrides `draw` instead, and returns a NetworkX graph, an
adjacency matrix or a mixing matrix. `EdgeList.of` converts any of these to its edges.

Three functions build on each other: `draw_graph` calls the right method once, `_draw_acceptable`
repeats that as `graph.connect` requires, and `sample_graph` adds bridges and drops failed links.

A class's `key` is its value of `graph.name`, and M is the number of clients.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Set
from typing import TYPE_CHECKING, Annotated, Any, ClassVar, Literal

import numpy as np
from pydantic import AfterValidator, Field

from fedscale.core import seeds
from fedscale.core.lazy import nx
from fedscale.core.part import Count, Part, Probability, RunSettings
from fedscale.regimes.graphs import generators, topology
from fedscale.regimes.graphs.topology import EdgeList, NotConnectedError

if TYPE_CHECKING:
    from fedscale.data.component import Data

CONNECT_DRAWS = 100
"""The most graphs that `connect=resample` draws in search of a connected one."""
MAX_EDGES = 50_000_000
"""A graph that is expected to have more edges is rejected."""


class Graph(Part):
    """The communication topology of decentralized training. Subclasses implement `draw`.

    Examples:
        >>> import fedscale as fs
        >>> import networkx as nx
        >>> class Star(fs.Graph):
        ...     def draw(self, clients, rng):
        ...         return nx.star_graph(clients - 1)
        >>> list(Star().draw(3, None).edges)
        [(0, 1), (0, 2)]
    """

    slot: ClassVar[str] = "graph"

    resample: bool = True
    """Draw a new graph each round."""
    connect: Literal["allow", "bridge", "resample"] = "allow"
    """How to handle a disconnected graph: allow it, bridge it with the fewest extra edges, or
    resample it."""
    link_drop: Probability = 0.0
    """Probability that an edge fails in a round."""

    @property
    def offers(self) -> Set[str]:
        """Return the properties of this topology that other components may require.

        The result is {"one graph"} if the graph is the same in every round, and empty otherwise.
        """
        return frozenset() if self.resample or self.link_drop else {"one graph"}

    def draw(self, clients: int, rng: np.random.Generator) -> nx.Graph | np.ndarray:
        """Sample a topology on the nodes 0 … clients − 1.

        Return an undirected NetworkX graph or an (M, M) adjacency matrix, dense or sparse, to get
        Metropolis weights. For directed or weighted gossip, return a mixing matrix instead: row u
        holds the fractional weights with which client u averages, and sums to 1. Push-sum also
        accepts a `DiGraph`.
        """
        return self._draw_edges(clients, rng).to_networkx()

    @classmethod
    def settings_for(cls, value: Any) -> Mapping[str, Any]:
        """Convert the NetworkX graph `value` to `graph.*` settings that list its edges as text."""
        if not isinstance(value, nx.Graph):
            return super().settings_for(value)
        is_weighted = any(weight != 1 for *_, weight in value.edges(data="weight", default=1))
        is_numbered = set(value) == set(range(len(value)))
        is_named = all(isinstance(node, str) for node in value)
        is_usable = not is_weighted and (is_numbered or is_named) and value.number_of_edges() > 0
        if not is_usable:
            raise ValueError(
                f"graph={value}: this NetworkX graph cannot serve as a topology; use the nodes 0 "
                f"to {len(value) - 1} (see networkx.convert_node_labels_to_integers) or the "
                "clients' names, at least one edge, and no edge weights"
            )
        pairs: list[Any]
        if value.is_directed():
            pairs = sorted(tuple(edge) for edge in value.edges())
        else:  # Each edge lists its smaller node first, so that equal graphs give equal text.
            pairs = sorted(sorted(edge) for edge in value.edges())
        # Spaces separate the edges, as in "0-1 1-2", so a space in a node's name becomes "_".
        edges = " ".join(f"{u}-{v}".replace(" ", "_") for u, v in pairs)
        return {"name": "edge_list", "file": "", "edges": edges, "directed": value.is_directed()}

    def _for_data(self, data: Data) -> Graph:
        """Return the topology to use with `data`; a subclass may depend on the data's clients."""
        return self

    def _draw_edges(self, clients: int, rng: np.random.Generator) -> EdgeList:
        """Sample the edges of a built-in topology without building a NetworkX graph."""
        raise NotImplementedError(
            f"{type(self).__name__} must implement draw(), which returns the clients' "
            "communication graph"
        )

    def _mean_degree(self, clients: int) -> float:
        """Estimate the mean node degree, which is used to reject graphs with too many edges.

        The default of 0 skips that check, as for rings, grids and custom topologies.
        """
        return 0

    def among(self, clients: int) -> Graph | None:
        """Return the topology to use in a round with only `clients` participating clients.

        The default, None, samples a graph on all clients and removes the edges of the idle ones.
        """
        return None

    def network(self, run: RunSettings, round: int = 0) -> nx.Graph:
        """Return a round's communication graph in NetworkX format, without its failed links.

        Training rounds count from 1. With `round=0`, no link fails.

        Raises:
            NotConnectedError: `connect` is "resample" and none of 100 draws was connected.
        """
        drawn = sample_graph(self, run, round)
        return drawn if isinstance(drawn, nx.Graph) else EdgeList.of(drawn).to_networkx()

    def check(self, run: RunSettings) -> None:
        """Reject a graph that is too large, or that `connect=resample` cannot make connected."""
        clients = run.data.clients
        edges = clients * self._mean_degree(clients) / 2
        if edges > MAX_EDGES:
            raise ValueError(
                f"{self.as_setting}: {clients:,} clients would have about {edges:,.0f} edges, and "
                f"the limit is {MAX_EDGES:,}; use a sparser graph or lower data.clients"
            )
        if self.connect == "resample":
            self.network(run, 1)  # It raises NotConnectedError if no draw is connected.


def sample_graph(graph: Graph, run: RunSettings, round: int) -> Any:
    """Sample a round's communication graph, handle disconnection, and drop failed links.

    The result is an `EdgeList`, or a custom topology's NetworkX graph or CSR mixing matrix.
    """
    clients = run.data.clients
    # A fixed graph uses the random stream of round 0 in every round, so it is always drawn alike.
    rng = seeds.stream(run.seed, "graph", round if graph.resample else 0)
    drawn, needs_bridges = _draw_acceptable(graph, clients, rng)
    drops_links = bool(graph.link_drop) and round != 0  # No link fails in round 0.

    def surviving_edges(links: Any) -> EdgeList:
        """Return the edges of `links` that do not fail in this round."""
        failure_rng = seeds.stream(run.seed, "link_drop", round)
        return EdgeList.of(links).drop_links(graph.link_drop, failure_rng)

    if topology.is_mixing_matrix(drawn):
        _normalize_rows_in_place(drawn)
        if needs_bridges:
            raise ValueError(
                f"graph.connect=bridge: the topology {graph.display_name} returned a disconnected "
                "mixing matrix, and fedscale cannot add edges to custom mixing weights; use "
                "graph.connect=allow or resample"
            )
        # `mask_links` moves the weight of each failed link to the diagonal.
        return topology.mask_links(drawn, surviving_edges(drawn)) if drops_links else drawn

    is_adjacency_matrix = hasattr(drawn, "tocsr")  # SciPy's sparse matrices have this method.
    unweighted = EdgeList.of(drawn) if is_adjacency_matrix else drawn
    bridged = EdgeList.of(unweighted).bridged(rng) if needs_bridges else unweighted
    return surviving_edges(bridged) if drops_links else bridged


def _normalize_rows_in_place(matrix: Any) -> None:
    """Divide each row of a CSR matrix by its sum, since float32 weights sum to 1 only roughly."""
    entries_per_row = np.diff(matrix.indptr)
    matrix.data /= np.repeat(matrix.sum(axis=1), entries_per_row)


def _draw_acceptable(graph: Graph, clients: int, rng: np.random.Generator) -> tuple[Any, bool]:
    """Draw until `graph.connect` accepts the graph; return it and whether it must be bridged."""
    for _ in range(CONNECT_DRAWS):
        drawn = draw_graph(graph, clients, rng)
        if graph.connect == "allow" or len(EdgeList.of(drawn).components()) == 1:
            return drawn, False
        if graph.connect == "bridge":
            return drawn, True
    raise NotConnectedError(
        f"graph.connect=resample: none of {CONNECT_DRAWS} draws of {graph.display_name} on "
        f"{clients} clients was connected; use a denser graph or graph.connect=bridge"
    )


def draw_graph(graph: Graph, clients: int, rng: np.random.Generator) -> Any:
    """Sample a communication graph and check that it has one node per client.

    Built-in topologies give an `EdgeList`; custom ones give a NetworkX graph or a CSR matrix.
    """
    from scipy import sparse

    if type(graph).draw is Graph.draw:  # No subclass overrides `draw`.
        return graph._draw_edges(clients, rng)
    drawn: Any = graph.draw(clients, rng)
    is_matrix = isinstance(drawn, np.ndarray) or sparse.issparse(drawn)
    if is_matrix and drawn.shape == (clients, clients):
        matrix = sparse.csr_array(drawn.astype(np.float64))
        matrix.sum_duplicates()
        matrix.eliminate_zeros()
        return matrix
    if isinstance(drawn, nx.Graph) and set(drawn) == set(range(clients)):
        return drawn
    raise ValueError(
        f"{type(graph).__name__}.draw: returned {type(drawn).__name__}, but must return a graph on "
        f"the nodes 0 to {clients - 1} or a {clients} × {clients} matrix, with one node or row per "
        "client"
    )


class _Placed(Graph):
    """Base class of rings and grids, whose nodes are assigned to clients in random order."""

    def shape(self, clients: int) -> nx.Graph:
        """Return the ring or grid structure, before clients are randomly assigned to its nodes."""
        return self._shape_edges(clients).to_networkx()

    def _shape_edges(self, clients: int) -> EdgeList:
        raise NotImplementedError

    def _draw_edges(self, clients: int, rng: np.random.Generator) -> EdgeList:
        # A custom subclass may override `shape`. Otherwise, `_shape_edges` gives the same structure
        # without building a NetworkX graph, which is slower.
        has_custom_shape = type(self).shape is not _Placed.shape
        shape = self.shape if has_custom_shape else self._shape_edges
        return EdgeList.of(shape(clients)).relabelled(rng.permutation(clients), clients)

    def among(self, clients: int) -> Graph:
        """Return the topology for a round with only `clients` participants, which is `self`.

        Rings and grids can be built for any number of clients without changing their settings.
        """
        return self


class Ring(_Placed):
    """A ring: every client has two neighbours."""

    key: ClassVar[str] = "ring"

    def _shape_edges(self, clients: int) -> EdgeList:
        nodes = np.arange(clients)
        return EdgeList.from_pairs(clients, np.stack([nodes, np.roll(nodes, 1)], axis=1))


class Grid(_Placed):
    """A two-dimensional grid, as close to square as the number of clients allows."""

    key: ClassVar[str] = "grid"

    def _shape_edges(self, clients: int) -> EdgeList:
        # The number of rows is the largest divisor of `clients` that is at most its square root.
        rows = max(r for r in range(1, math.isqrt(clients) + 1) if clients % r == 0)
        nodes = np.arange(clients).reshape(rows, -1)
        # Link each node to the one below it, and to the one on its right.
        vertical = np.stack([nodes[:-1].ravel(), nodes[1:].ravel()], axis=1)
        horizontal = np.stack([nodes.T[:-1].ravel(), nodes.T[1:].ravel()], axis=1)
        return EdgeList.from_pairs(clients, np.concatenate([vertical, horizontal]))


class Complete(Graph):
    """The complete graph: every pair of clients is connected."""

    key: ClassVar[str] = "complete"

    def _draw_edges(self, clients: int, rng: np.random.Generator) -> EdgeList:
        return generators.complete(clients)

    def _mean_degree(self, clients: int) -> float:
        return clients - 1


# The base class of the families that have the setting `degree`.
class _Degree(Graph):
    degree: Count = 5
    """Number of neighbours per client (the expected number for `erdos_renyi`)."""

    def check_degree(self, clients: int) -> None:
        """Check that the degree is smaller than the number of clients."""
        if clients < 2:
            raise ValueError(
                f"data.clients={clients}: the topology {self.as_setting} needs at least 2 clients; "
                "increase data.clients"
            )
        if self.degree >= clients:
            raise ValueError(
                f"graph.degree={self.degree}: with {clients} clients, no client can have that many "
                f"neighbours; set graph.degree to an integer from 1 to {clients - 1}"
            )


class Regular(_Degree):
    """A random regular graph: every client has exactly `degree` neighbours."""

    key: ClassVar[str] = "regular"

    def check(self, run: RunSettings) -> None:
        """Check that a regular graph with this degree and number of clients exists."""
        clients = run.data.clients
        self.check_degree(clients)
        if clients * self.degree % 2:
            raise ValueError(
                f"graph.degree={self.degree}: no regular graph on {clients} clients has this "
                "degree, because degree × clients must be even; choose an even degree from 2 to "
                f"{clients - 1}"
            )
        super().check(run)

    def _draw_edges(self, clients: int, rng: np.random.Generator) -> EdgeList:
        return generators.regular(clients, self.degree, rng)

    def _mean_degree(self, clients: int) -> float:
        return self.degree

    def among(self, clients: int) -> Graph:
        """Return a copy of this topology with a degree that is valid for `clients` participants.

        The degree is capped at clients − 1, and raised by 1 if degree × clients is odd.
        """
        degree = min(self.degree, clients - 1)
        if degree * clients % 2 == 1:
            degree += 1
        return self.model_copy(update={"degree": degree})


class ErdosRenyi(_Degree):
    """An Erdős–Rényi graph: each pair is connected independently with the same probability."""

    key: ClassVar[str] = "erdos_renyi"

    # The validator adds 0.0, which turns −0.0 into 0.0, so that zero has a single spelling.
    probability: Annotated[
        float, Field(ge=0, le=1, allow_inf_nan=False), AfterValidator(lambda value: value + 0.0)
    ] = 0.0
    """Edge probability; 0 uses degree / (clients − 1)."""

    @classmethod
    def inherit(cls, old: Part, found: dict[str, Any], new: Mapping[str, Any]) -> dict[str, Any]:
        """Return the graph settings to keep when the user overrides a configuration.

        `found` holds the previous settings and `new` the overrides. If the user sets `degree`, the
        previous edge `probability` is dropped, because it would take precedence over the degree.
        """
        kept = dict(found)
        if "degree" in new:
            kept.pop("probability", None)
        return kept

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Report that `degree` is ignored when an edge probability is set."""
        if not self.probability:
            return {}
        reason = f"graph.probability={self.probability:g}"
        return {"degree": reason}

    def check(self, run: RunSettings) -> None:
        """Check the graph's size, and that `degree`, if used, is below the number of clients."""
        if not self.probability:
            self.check_degree(run.data.clients)
        super().check(run)

    def _draw_edges(self, clients: int, rng: np.random.Generator) -> EdgeList:
        probability = self.probability or self.degree / (clients - 1)
        return generators.erdos_renyi(clients, probability, rng)

    def _mean_degree(self, clients: int) -> float:
        expected = self.probability * (clients - 1)  # This is 0 if no probability is set.
        return expected or self.degree

    def among(self, clients: int) -> Graph | None:
        """Return the topology to use in a round with only `clients` participating clients.

        This is `self`, so that the participants keep the expected degree. With a fixed edge
        probability or one participant it is None, which tells the caller to sample a graph on all
        clients and remove the edges of the idle ones.
        """
        return None if self.probability or clients < 2 else self


class BarabasiAlbert(Graph):
    """A Barabási–Albert scale-free graph, grown by preferential attachment."""

    key: ClassVar[str] = "barabasi_albert"

    attachments: Count = 1
    """Number of edges added with each new client; 1 gives a tree."""

    def check(self, run: RunSettings) -> None:
        """Check that each new node adds fewer edges (`attachments`) than there are clients."""
        clients = run.data.clients
        if self.attachments >= max(2, clients):
            raise ValueError(
                f"graph.attachments={self.attachments}: a Barabási–Albert graph on {clients} "
                "clients cannot add that many edges per node; set graph.attachments to an integer "
                f"from 1 to {max(1, clients - 1)}"
            )
        super().check(run)

    def _draw_edges(self, clients: int, rng: np.random.Generator) -> EdgeList:
        if clients == 1:  # NetworkX rejects a single node.
            return generators.complete(1)
        return EdgeList.of(nx.barabasi_albert_graph(clients, self.attachments, seed=rng))

    def _mean_degree(self, clients: int) -> float:
        # With m attachments, the graph has m (clients − m) edges, and each edge has two ends.
        return 2 * self.attachments * (1 - self.attachments / clients)


class RandomGeometric(Graph):
    """A random geometric graph: clients lie in the unit square and nearby ones are connected."""

    key: ClassVar[str] = "random_geometric"

    radius: Annotated[float, Field(ge=0, le=2)] = 0.2
    """Distance in the unit square up to which two clients are linked."""

    def _draw_edges(self, clients: int, rng: np.random.Generator) -> EdgeList:
        return generators.geometric(clients, self.radius, rng)

    def _mean_degree(self, clients: int) -> float:
        # Ignoring the square's border, a client is linked to all others in a disc of area πr².
        return min(1, math.pi * self.radius**2) * (clients - 1)


class WattsStrogatz(Graph):
    """A Watts–Strogatz small-world graph: a ring lattice with randomly rewired edges."""

    key: ClassVar[str] = "watts_strogatz"

    neighbours: Annotated[int, Field(ge=0, le=10**6)] = 3
    """Number of nearest neighbours of each client in the initial ring lattice."""
    rewiring: Annotated[float, Field(ge=0, le=1)] = 0.2
    """Probability that an edge is rewired."""

    def check(self, run: RunSettings) -> None:
        """Check that `neighbours` is smaller than the number of clients."""
        if run.data.clients <= self.neighbours:
            raise ValueError(
                f"data.clients={run.data.clients}: {self.as_setting} needs more than "
                f"{self.neighbours} clients; lower graph.neighbours or raise data.clients"
            )
        super().check(run)

    def _draw_edges(self, clients: int, rng: np.random.Generator) -> EdgeList:
        return generators.watts_strogatz(clients, self.neighbours, self.rewiring, rng)

    def _mean_degree(self, clients: int) -> float:
        return self.neighbours
