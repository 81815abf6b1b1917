"""Random graph generators whose memory is proportional to the number of edges.

An `EdgeList` holds the number of nodes and a sorted (E, 2) array of the edges (u, v) with u < v.
"""

from __future__ import annotations

from collections import Counter

import numpy as np

from fedscale.graphs.topology import EdgeList

MAX_PAIRWISE_NODES = 10_000
"""Up to this size, an Erdős–Rényi graph uses one random number per pair of nodes."""

_CHUNK = 1 << 20
"""The number of node pairs whose random numbers are drawn at once."""


def complete(nodes: int) -> EdgeList:
    """Return the complete graph."""
    return EdgeList(nodes, np.stack(np.triu_indices(nodes, 1), axis=1))


def erdos_renyi(nodes: int, probability: float, rng: np.random.Generator) -> EdgeList:
    """Sample an Erdős–Rényi graph, in which each edge exists with the given probability.

    Up to 10,000 nodes, the result equals that of `networkx.gnp_random_graph`.
    """
    # A pair's rank is its position in the order (0, 1), (0, 2), …, (1, 2), (1, 3), ….
    total = nodes * (nodes - 1) // 2
    if probability >= 1 or not total:
        return complete(nodes)
    if nodes <= MAX_PAIRWISE_NODES:
        chunks = [
            start + np.flatnonzero(rng.random(min(_CHUNK, total - start)) < probability)
            for start in range(0, total, _CHUNK)
        ]
        ranks = np.concatenate(chunks)
    else:
        ranks = np.sort(rng.choice(total, rng.binomial(total, probability), replace=False))
    # Convert ranks to pairs. `row_ends[u]` is the rank after the last pair that starts with u.
    row_ends = np.cumsum(np.arange(nodes - 1, 0, -1))
    u = np.searchsorted(row_ends, ranks, side="right")
    return EdgeList(nodes, np.stack([u, nodes + ranks - row_ends[u]], axis=1))


def geometric(nodes: int, radius: float, rng: np.random.Generator) -> EdgeList:
    """Place nodes uniformly in the unit square and connect those within `radius`."""
    from scipy.spatial import KDTree

    tree = KDTree(rng.random((nodes, 2)))
    return EdgeList.from_pairs(nodes, tree.query_pairs(radius, output_type="ndarray"))


def regular(nodes: int, degree: int, rng: np.random.Generator) -> EdgeList:
    """Sample a regular graph by Steger–Wormald pairing, which is asymptotically uniform.

    For sparse graphs this consumes the same random numbers and returns the same graph as
    `networkx.random_regular_graph`, without its per-edge overhead.
    """
    if not 0 <= degree < nodes or nodes * degree % 2:
        raise ValueError(
            f"graph.degree={degree}: no such regular graph on {nodes} clients exists; choose a "
            f"degree below {nodes} for which degree × clients is even"
        )
    if degree > nodes - 1 - degree:  # Pairing rarely succeeds for dense graphs: use the complement.
        absent = regular(nodes, nodes - 1 - degree, rng).adjacency().toarray()
        return EdgeList(nodes, np.argwhere(np.triu(absent == 0, 1)))
    keys: np.ndarray | None = None
    while keys is None:
        keys = _pair_stubs(nodes, degree, rng)
    return EdgeList(nodes, np.stack(np.divmod(keys, nodes), axis=1))


def _pair_stubs(nodes: int, degree: int, rng: np.random.Generator) -> np.ndarray | None:
    """Try once to sample a regular graph; return its sorted edge keys u · nodes + v, or None.

    Each node gets `degree` stubs (half edges), which are shuffled and paired. The stubs of
    self-loops and repeated edges are paired again. The attempt fails if none of them can be.
    """
    # A last key beyond all edges keeps every result of `searchsorted` a valid index.
    keys = np.array([nodes * nodes])
    stubs = np.tile(np.arange(nodes, dtype=np.int32), degree)
    while len(stubs):
        _shuffle(stubs, rng)
        pairs = np.sort(stubs.reshape(-1, 2), axis=1).astype(np.int64)
        pair_keys, first_rows = np.unique(pairs[:, 0] * nodes + pairs[:, 1], return_index=True)
        positions = np.asarray(np.searchsorted(keys, pair_keys))
        joins_two_nodes = pair_keys // nodes != pair_keys % nodes
        is_new_edge = joins_two_nodes & (keys[positions] != pair_keys)
        keys = np.insert(keys, positions[is_new_edge], pair_keys[is_new_edge])
        # The number of stubs that each node has left in the rejected pairs.
        unpaired = Counter(np.delete(pairs, first_rows[is_new_edge], axis=0).ravel().tolist())
        if unpaired and _is_stuck(list(unpaired), keys, nodes):
            return None
        stubs = np.fromiter(unpaired.elements(), np.int32)
    return keys[:-1]


def _shuffle(values: np.ndarray, rng: np.random.Generator) -> None:
    """Shuffle `values` in place with the algorithm of `random.shuffle`, driven by `rng.bytes`."""
    view = values.data
    last = len(values) - 1
    while last:
        # Fisher–Yates: swap `last` with a position from the top bits of a random 32-bit word, and
        # reject positions beyond `last`.
        bits = (last + 1).bit_length()
        # Words are drawn in batches, but no more than there are positions left with this value of
        # `bits`. Each position takes at least one word, so none is wasted.
        positions_left = last + 2 - (1 << (bits - 1))
        words = np.frombuffer(rng.bytes(4 * min(positions_left, 1 << 14)), ">u4")
        for other in (words >> (32 - bits)).tolist():
            if other <= last:
                view[last], view[other] = view[other], view[last]
                last -= 1


def _is_stuck(unpaired: list[int], keys: np.ndarray, nodes: int) -> bool:
    """Return whether sampling a regular graph must restart because no new edge can be added.

    `unpaired` lists the nodes that still need edges, and `keys` encodes each existing edge (u, v)
    as u × nodes + v. The same node pairs are examined as in NetworkX, to give identical graphs.
    """
    for low in unpaired:
        for other in unpaired:
            if low == other:
                break
            # NetworkX also overwrites its loop variable here, which affects the later pairs.
            low, high = sorted((low, other))  # noqa: PLW2901
            if keys[np.searchsorted(keys, low * nodes + high)] != low * nodes + high:
                return False
    return True


def watts_strogatz(
    nodes: int, neighbours: int, rewiring: float, rng: np.random.Generator
) -> EdgeList:
    """Sample a Watts–Strogatz small-world graph with mean degree `neighbours`.

    Each node of a ring is linked to its nearest nodes on both sides. With probability `rewiring`,
    one end of each edge then moves to a random node.

    NetworkX rounds an odd degree down. This function instead pairs up nearby nodes to give each one
    more edge; one node remains unpaired if the number of nodes is odd.
    """
    steps = range(1, neighbours // 2 + 1)
    lattice = [(u, (u + step) % nodes) for step in steps for u in range(nodes)]
    # For an odd degree, cut the ring into blocks and link each block's first half to its second
    # half. The last block also takes the remaining nodes.
    if neighbours % 2:
        block = neighbours + 1
        for first in range(0, nodes - block + 1, block):
            half = (block if first + 2 * block <= nodes else nodes - first) // 2
            lattice += [(first + i, first + i + half) for i in range(half)]
    sources, targets = EdgeList.from_pairs(nodes, lattice).pairs.T.tolist()
    # An edge of u cannot be rewired to u itself or to one of its neighbours.
    excluded = [[u] for u in range(nodes)]
    for u, v in zip(sources, targets, strict=True):
        excluded[u].append(v)
        excluded[v].append(u)
    for edge, (u, v) in enumerate(zip(sources, targets, strict=True)):
        if rng.random() >= rewiring or len(excluded[u]) == nodes:
            continue
        w = int(rng.integers(nodes - len(excluded[u])))
        # `w` is a rank among the allowed nodes. Skipping the excluded ones turns it into a node.
        for node in sorted(excluded[u]):
            w += node <= w
        excluded[u].remove(v)
        excluded[v].remove(u)
        excluded[u].append(w)
        excluded[w].append(u)
        targets[edge] = w
    return EdgeList.from_pairs(nodes, np.transpose([sources, targets]))
