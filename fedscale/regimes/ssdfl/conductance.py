"""Compute a weighted graph's conductance, which is low if the graph has a bottleneck.

The result is exact for small graphs and an upper bound for large ones. A graph is given as its
symmetric mixing matrix A, including self-loops (SSD-FL paper, section V-A).

A cut divides the nodes into two sides. Its weight is the total weight of the edges between the
sides. A node's volume is the sum of its row of A, and a side's volume is the sum over its nodes.
"""

from __future__ import annotations

from functools import lru_cache

import numpy as np
from scipy.sparse import issparse
from scipy.sparse.csgraph import connected_components

from fedscale.regimes.ssdfl.fiedler import Matrix

MAX_EXACT_NODES = 14
"""Largest number of nodes for which conductance is computed by enumerating all subsets."""

NOISE = 1e-12
"""Entries up to this fraction of the largest are treated as rounding noise rather than edges."""


def conductance(A: Matrix, order: np.ndarray) -> float:
    """Return the conductance of the graph with weight matrix A (SSD-FL paper, Eqs. 2–3).

    Conductance is the minimum, over all splits of the nodes into two sets, of the edge weight
    between the sets divided by the smaller set's volume (the sum of its rows of A). It is 0 for a
    single node or a disconnected graph. With mixing weights, adding a link can lower it.

    Args:
        A: (n, n) symmetric, non-negative, dense or sparse.
        order: the nodes sorted by the Fiedler vector. Above 14 nodes, only splits along this order
            are tried, which gives an upper bound.
    """
    if not connected(A):
        return 0.0
    return exact(A) if len(order) <= MAX_EXACT_NODES else sweep_conductance(A, order)


def connected(A: Matrix) -> bool:
    """Return whether the graph with weight matrix A is connected, ignoring negligible weights."""
    links = abs(A) > NOISE * A.max()
    if issparse(links):
        components, _ = connected_components(links, directed=False)
        return int(components) == 1

    # Search breadth-first from node 0. The mask `reached` marks the nodes that have been found.
    reached = np.arange(len(links)) == 0
    count = 1
    while count < len(links):
        neighbours = links[reached].any(axis=0)
        reached = reached | neighbours
        new_count = int(reached.sum())
        if new_count == count:
            return False
        count = new_count
    return True


def exact(A: Matrix) -> float:
    """Return the conductance of a connected graph by enumerating subsets; 0 for a single node."""
    A = A.toarray() if issparse(A) else A
    if len(A) == 1:
        return 0.0
    volume = A.sum(axis=1)
    # `sides` has the shape (cuts, nodes). Each row s is a 0/1 vector that marks one side of a cut.
    sides = _subsets(len(A))
    side_volume = sides @ volume
    # The entries of A between the side's own nodes add up to sᵀ A s. The rest of its volume crosses
    # the cut. Clipping removes negative values that are due to rounding.
    internal_weight = ((sides @ A) * sides).sum(axis=1)
    cut_weight = (side_volume - internal_weight).clip(min=0)
    smaller_volume = np.minimum(side_volume, volume.sum() - side_volume)
    return float((cut_weight / smaller_volume).min())


def sweep_conductance(A: Matrix, order: np.ndarray) -> float:
    """Return an upper bound on the conductance of the graph with weight matrix A.

    Only cuts between the first k nodes of `order` and the rest are tried. A single node gives 0.
    """
    return float(cuts(A, order).min(initial=np.inf)) if len(order) > 1 else 0.0


def cuts(A: Matrix, order: np.ndarray) -> np.ndarray:
    """Return the conductance of each cut between a graph's first k nodes and the rest.

    `A` is the weight matrix, `order` sorts its n nodes, and k runs from 1 to n − 1. A cut's
    conductance is its weight divided by the smaller volume of its two sides.
    """
    n = len(order)
    volume = np.asarray(A.sum(axis=1)).ravel()
    self_loops = A.diagonal()
    rank = np.argsort(order)  # the position of each node in `order`
    rows, columns, weights = _entries(A)
    # For each node, sum the weights of its edges to the nodes that precede it in `order`.
    to_earlier = rank[columns] < rank[rows]
    weight_to_earlier = np.bincount(rows[to_earlier], weights[to_earlier], minlength=n)

    # The nodes join the first side one at a time. When a node joins, its edges to later nodes start
    # to cross the cut, and those to earlier nodes stop. The cut's weight thus changes by
    #     later − earlier = (volume − self-loop − earlier) − earlier.
    cut_changes = (volume - self_loops - 2 * weight_to_earlier)[order]
    # The last cumulative sum is dropped, because it has all n nodes on the first side.
    cut_weight = np.cumsum(cut_changes)[:-1].clip(min=0)
    side_volume = np.cumsum(volume[order])[:-1]
    return cut_weight / np.minimum(side_volume, volume.sum() - side_volume)


def connected_prefixes(A: Matrix, order: np.ndarray) -> np.ndarray:
    """Return a mask of the graph cuts that leave both sides connected.

    Entry k − 1 refers to the cut between the first k nodes of `order` and the remaining nodes.
    """
    n = len(order)
    rank = np.argsort(order)  # the position of each node in `order`
    rows, columns, weights = _entries(A)
    is_edge = weights > NOISE * weights.max(initial=0)
    # From here on, the nodes are numbered by their positions in `order`.
    sources = rank[rows[is_edge]]
    targets = rank[columns[is_edge]]
    # These masks say whether the first 1, 2, …, n − 1 nodes are connected, and whether the last
    # 1, 2, …, n − 1 nodes are. Renumbering node i as n − 1 − i turns the last nodes into the first.
    first_connected = _prefix_connectivity(n, sources, targets)[:-1]
    last_connected = _prefix_connectivity(n, n - 1 - sources, n - 1 - targets)[:-1]
    # Reversing the second mask pairs the first k nodes with the last n − k.
    return first_connected & last_connected[::-1]


def _prefix_connectivity(n: int, sources: np.ndarray, targets: np.ndarray) -> np.ndarray:
    """Return for each i whether the subgraph on the nodes 0 … i is connected, using union–find.

    The graph has `n` nodes and the edges (sources[k], targets[k]), each listed in both directions.
    """
    # Keep each edge only in the direction from its later node to its earlier node.
    to_earlier = targets < sources
    later = sources[to_earlier]
    earlier = targets[to_earlier]
    # `neighbours` lists the earlier neighbours of node 0, then those of node 1, and so on. Those of
    # node i end at `ends[i]`. For example, a triangle has neighbours [0, 0, 1] and ends [0, 1, 3].
    by_later_node = np.argsort(later, kind="stable")
    ends = np.cumsum(np.bincount(later, minlength=n)).tolist()
    neighbours = earlier[by_later_node].tolist()

    # Add the nodes in order. Each new node becomes the root of all components that it touches.
    parent = list(range(n))
    is_connected = []
    components = 0
    begin = 0
    for node, end in enumerate(ends):
        components += 1
        for neighbour in neighbours[begin:end]:
            root = neighbour
            while parent[root] != root:
                parent[root] = parent[parent[root]]  # Path halving shortens later searches.
                root = parent[root]
            if root != node:
                parent[root] = node
                components -= 1
        begin = end
        is_connected.append(components == 1)
    return np.array(is_connected)


def _entries(A: Matrix) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return the row indices, column indices and values of a matrix's non-zero entries."""
    if issparse(A):
        entries = A.tocoo()
        return *entries.coords, entries.data
    rows, columns = np.nonzero(A)
    return rows, columns, A[rows, columns]


@lru_cache(maxsize=MAX_EXACT_NODES)
def _subsets(n: int) -> np.ndarray:
    """Enumerate all cuts of n nodes, each as a 0/1 row that marks the nodes on one side.

    The last node is never marked, so that each cut appears once.
    """
    # Each row holds the binary digits of one number from 1 to 2^(n − 1) − 1, lowest digit first.
    # For n = 3, the rows are [1, 0, 0], [0, 1, 0] and [1, 1, 0].
    numbers = np.arange(1, 2 ** (n - 1))[:, None]
    digits = (numbers >> np.arange(n)) & 1
    return digits.astype(np.float64)
