"""Operations on undirected graphs whose nodes are the clients 0 … n−1."""

from __future__ import annotations

from dataclasses import dataclass
from itertools import chain, pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
from numpy.typing import ArrayLike

from fedscale.core.lazy import nx
from fedscale.data.partition.partitioning import group_rows

if TYPE_CHECKING:
    from scipy.sparse import csr_array


class NotConnectedError(ValueError):
    """Repeated sampling of a random graph never produced a connected one.

    Examples:
        >>> import fedscale as fs
        >>> issubclass(fs.NotConnectedError, ValueError)
        True
    """


@dataclass(frozen=True, eq=False)
class EdgeList:
    """An undirected graph stored in one array, without a Python object per node or edge.

    Attributes:
        nodes: the number of nodes.
        pairs: (E, 2) int64, the distinct edges (u, v) with u < v in sorted order. Random draws per
            edge therefore do not depend on the order in which a graph was built.
    """

    nodes: int
    pairs: np.ndarray

    @staticmethod
    def from_pairs(nodes: int, pairs: ArrayLike) -> EdgeList:
        """Build a graph from node pairs in any order, dropping duplicates and self-loops."""
        u, v = np.asarray(pairs, dtype=np.int64).reshape(-1, 2).T
        # One integer per edge makes sorting and removing duplicates fast.
        keys = np.minimum(u, v) * nodes + np.maximum(u, v)
        keys = np.sort(keys[u != v])
        is_first = np.diff(keys, prepend=-1) > 0
        keys = keys[is_first]
        return EdgeList(nodes, np.stack(np.divmod(keys, nodes), axis=1))

    @staticmethod
    def of(graph: nx.Graph | EdgeList | csr_array) -> EdgeList:
        """Build an `EdgeList` from a NetworkX graph or the non-zero entries of a sparse matrix.

        Raises:
            ValueError: the graph is directed, or its nodes are not 0 … n−1.
        """
        if isinstance(graph, EdgeList):
            return graph
        if hasattr(graph, "tocsr"):
            return EdgeList.from_pairs(graph.shape[0], np.transpose(graph.nonzero()))
        if graph.is_directed() or set(graph) != set(range(len(graph))):
            raise ValueError(
                f"graph={graph}: only undirected graphs whose nodes are the client IDs 0, 1, 2 and "
                "so on are supported; convert the graph with to_undirected() and "
                "networkx.convert_node_labels_to_integers"
            )
        endpoints = np.fromiter(chain.from_iterable(graph.edges()), np.int64)
        return EdgeList.from_pairs(len(graph), endpoints)

    def to_networkx(self) -> nx.Graph:
        """Return the equivalent NetworkX graph."""
        graph = nx.empty_graph(self.nodes)
        graph.add_edges_from(zip(*self.pairs.T.tolist(), strict=True))
        return graph

    def adjacency(self, weights: np.ndarray | None = None) -> csr_array:
        """Return the symmetric adjacency matrix, optionally with one weight per edge."""
        from scipy.sparse import csr_array

        u, v = self.pairs.T
        values = np.tile(np.ones(len(u)) if weights is None else weights, 2)
        positions = np.concatenate([v, u]), np.concatenate([u, v])
        return csr_array((values, positions), shape=(self.nodes, self.nodes))

    def components(self) -> list[np.ndarray]:
        """Return the sorted nodes of each connected component, ordered by their first node."""
        from scipy.sparse.csgraph import connected_components

        labels = connected_components(self.adjacency(), directed=False)[1]
        return sorted(group_rows(labels), key=lambda nodes: nodes[0])

    def bridged(self, rng: np.random.Generator) -> EdgeList:
        """Connect the graph with the fewest edges by chaining its components in random order."""
        components = self.components()
        if len(components) < 2:
            return self
        order = [components[i] for i in rng.permutation(len(components))]
        bridges = [(rng.choice(first), rng.choice(second)) for first, second in pairwise(order)]
        return EdgeList.from_pairs(self.nodes, np.concatenate([self.pairs, bridges]))

    def drop_links(self, probability: float, rng: np.random.Generator) -> EdgeList:
        """Remove each edge independently with the given probability."""
        return EdgeList(self.nodes, self.pairs[rng.random(len(self.pairs)) >= probability])

    def induced(self, active: np.ndarray) -> EdgeList:
        """Keep the edges between the nodes of the mask `active`; other nodes become isolated."""
        return EdgeList(self.nodes, self.pairs[np.asarray(active)[self.pairs].all(axis=1)])

    def relabelled(self, labels: np.ndarray, nodes: int) -> EdgeList:
        """Rename node u to `labels[u]` in a graph with the given number of nodes."""
        return EdgeList.from_pairs(nodes, labels[self.pairs])


def is_mixing_matrix(drawn: Any) -> bool:
    """Return whether `drawn` holds mixing weights: a sparse matrix whose rows sum to 1.

    A matrix of only zeros and ones counts as an adjacency matrix instead.
    """
    if not hasattr(drawn, "tocsr") or (drawn.data == 1).all():
        return False
    return bool((drawn.data >= 0).all() and np.abs(drawn.sum(axis=1) - 1).max() < 1e-6)


def mask_links(weights: csr_array, edges: EdgeList) -> csr_array:
    """Remove the links that are not in `edges` from a mixing matrix.

    Each removed weight is added to the diagonal, so that the rows still sum to 1.
    """
    from scipy.sparse import diags_array

    kept = weights.multiply(edges.adjacency())
    return kept + diags_array(np.maximum(1 - kept.sum(axis=1), 0), format="csr")


def bridged(graph: nx.Graph, rng: np.random.Generator | None = None, *, seed: Any = 0) -> nx.Graph:
    """Add the fewest edges that make a NetworkX graph connected, drawn with `rng` or `seed`."""
    rng = rng or np.random.default_rng(seed)
    return graph if nx.is_connected(graph) else EdgeList.of(graph).bridged(rng).to_networkx()


def drop_links(graph: nx.Graph, probability: float, seed: int | np.random.Generator) -> nx.Graph:
    """Remove each edge of a NetworkX graph independently with the given probability."""
    return EdgeList.of(graph).drop_links(probability, np.random.default_rng(seed)).to_networkx()


def induced(graph: nx.Graph, active: np.ndarray) -> nx.Graph:
    """Keep the edges of a NetworkX graph between the nodes of the boolean mask `active`."""
    return EdgeList.of(graph).induced(active).to_networkx()
