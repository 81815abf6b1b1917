"""Random graph generators whose memory is proportional to the number of edges.

An `EdgeList` holds the number of nodes and a sorted (E, 2) array of the edges (u, v) with u < v.
"""

from __future__ import annotations

from collections import Counter

import numpy as np

from fedscale.regimes.graphs.topology import EdgeList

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
    total = nodes * (nodes - 1) // 2  # the number of pairs
    if probability >= 1 or not total:
        return complete(nodes)
    if nodes <= MAX_PAIRWISE_NODES:
        # Each pair draws one random number, which decides whether it becomes an edge.
        chunks = []
        for start in range(0, total, _CHUNK):
            is_edge = rng.random(min(_CHUNK, total - start)) < probability
            chunks.append(start + np.flatnonzero(is_edge))
        ranks = np.concatenate(chunks)
    else:
        num_edges = rng.binomial(total, probability)
        ranks = np.sort(rng.choice(total, num_edges, replace=False))
    return EdgeList(nodes, _pairs_at_ranks(ranks, nodes))


def _pairs_at_ranks(ranks: np.ndarray, nodes: int) -> np.ndarray:
    """Return the node pairs (u, v) that have the given ranks, as an array (E, 2)."""
    # Row u consists of the pairs from (u, u + 1) to (u, nodes − 1), and `row_ends[u]` is the rank
    # that follows it. With 4 nodes, the rows have 3, 2 and 1 pairs, so `row_ends` is [3, 5, 6].
    row_ends = np.cumsum(np.arange(nodes - 1, 0, -1))
    u = np.searchsorted(row_ends, ranks, side="right")
    # A row's last pair has the rank row_ends[u] − 1 and v = nodes − 1. Within a row, v decreases by
    # one with each lower rank.
    v = nodes + ranks - row_ends[u]
    return np.stack([u, v], axis=1)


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
    # Pairing rarely succeeds for a dense graph, so its sparser complement is sampled instead.
    complement_degree = nodes - 1 - degree
    if degree > complement_degree:
        complement = regular(nodes, complement_degree, rng).adjacency().toarray()
        return EdgeList(nodes, np.argwhere(np.triu(complement == 0, 1)))
    # An edge (u, v) with u < v is encoded as one integer, its key u · nodes + v.
    keys: np.ndarray | None = None
    while keys is None:
        keys = _pair_stubs(nodes, degree, rng)
    return EdgeList(nodes, np.stack(np.divmod(keys, nodes), axis=1))


def _pair_stubs(nodes: int, degree: int, rng: np.random.Generator) -> np.ndarray | None:
    """Try once to sample a regular graph; return its sorted edge keys, or None on failure.

    Each node gets `degree` stubs (half edges), which are shuffled and paired. A pair is rejected if
    it is a self-loop or repeats an edge, and its stubs are shuffled and paired again. The attempt
    fails if the remaining stubs cannot form any new edge.
    """
    # `keys` holds the accepted edges in sorted order. It ends with a sentinel above all edge keys,
    # so that every result of `searchsorted` is a valid index.
    keys = np.array([nodes * nodes])
    stubs = np.tile(np.arange(nodes, dtype=np.int32), degree)  # A stub is stored as its node.
    while len(stubs):
        _shuffle(stubs, rng)
        pairs = np.sort(stubs.reshape(-1, 2), axis=1).astype(np.int64)  # Each row has u ≤ v.
        # Of equal pairs, only the first can be accepted. `first_rows` has its row in `pairs`.
        pair_keys, first_rows = np.unique(pairs[:, 0] * nodes + pairs[:, 1], return_index=True)
        # A pair belongs at this position in `keys`. If its key is there already, the edge exists.
        positions = np.asarray(np.searchsorted(keys, pair_keys))
        joins_two_nodes = pair_keys // nodes != pair_keys % nodes
        is_new_edge = joins_two_nodes & (keys[positions] != pair_keys)
        keys = np.insert(keys, positions[is_new_edge], pair_keys[is_new_edge])

        rejected_pairs = np.delete(pairs, first_rows[is_new_edge], axis=0)
        unpaired = Counter(rejected_pairs.ravel().tolist())  # the remaining stubs of each node
        if unpaired and _is_stuck(list(unpaired), keys, nodes):
            return None
        stubs = np.fromiter(unpaired.elements(), np.int32)
    return keys[:-1]  # This drops the sentinel.


def _shuffle(values: np.ndarray, rng: np.random.Generator) -> None:
    """Shuffle `values` in place with the algorithm of `random.shuffle`, driven by `rng.bytes`.

    This is the Fisher–Yates shuffle: from the end backwards, the element at position `last` is
    swapped with that at a random position from 0 to `last`. The position is the top `bits` bits of
    a random 32-bit word. If it exceeds `last`, it is rejected and the next word is tried.
    """
    view = values.data  # Single elements are faster to access through a memoryview.
    last = len(values) - 1
    while last:
        num_choices = last + 1
        bits = num_choices.bit_length()
        # `bits` stays the same until the number of choices falls below 2^(bits − 1). For example,
        # 6, 5 and 4 choices all take 3 bits, which gives 3 swaps. Each swap uses at least one word,
        # so one word per swap can be drawn in advance without leaving any unused.
        swaps_with_same_bits = num_choices - (1 << (bits - 1)) + 1
        num_words = min(swaps_with_same_bits, 1 << 14)  # The limit bounds the memory.
        words = np.frombuffer(rng.bytes(4 * num_words), ">u4")  # big-endian 32-bit integers
        for other in (words >> (32 - bits)).tolist():
            if other <= last:
                view[last], view[other] = view[other], view[last]
                last -= 1


def _is_stuck(unpaired: list[int], keys: np.ndarray, nodes: int) -> bool:
    """Return whether sampling a regular graph must restart because no new edge can be added.

    `unpaired` lists the nodes that still need edges, and `keys` encodes each existing edge (u, v)
    as u × nodes + v. The same node pairs are examined as in NetworkX, to give identical graphs.
    """
    for node in unpaired:
        # `u` is paired with the nodes of the list in turn, until it meets itself. After each pair,
        # `u` becomes the smaller of the two nodes. This quirk of NetworkX is reproduced on purpose.
        u = node
        for other in unpaired:
            if u == other:
                break
            u, v = sorted((u, other))
            key = u * nodes + v
            edge_exists = keys[np.searchsorted(keys, key)] == key
            if not edge_exists:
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
    lattice = EdgeList.from_pairs(nodes, _ring_lattice(nodes, neighbours))
    sources, targets = lattice.pairs.T.tolist()
    # An edge of u cannot be rewired to the nodes in `excluded[u]`: u itself and its neighbours.
    excluded = [[u] for u in range(nodes)]
    for u, v in zip(sources, targets, strict=True):
        excluded[u].append(v)
        excluded[v].append(u)
    for edge, (u, v) in enumerate(zip(sources, targets, strict=True)):
        num_allowed = nodes - len(excluded[u])
        if rng.random() >= rewiring or num_allowed == 0:
            continue
        # The edge (u, v) becomes (u, w). `w` starts as an index into the allowed nodes, and moves
        # up by one for each excluded node that it reaches. For example, if the nodes 0 and 2 are
        # excluded, the allowed nodes are 1, 3, 4, …, and the index 1 becomes the node 3.
        w = int(rng.integers(num_allowed))
        for excluded_node in sorted(excluded[u]):
            if excluded_node <= w:
                w += 1
        excluded[u].remove(v)
        excluded[v].remove(u)
        excluded[u].append(w)
        excluded[w].append(u)
        targets[edge] = w
    return EdgeList.from_pairs(nodes, np.transpose([sources, targets]))


def _ring_lattice(nodes: int, neighbours: int) -> list[tuple[int, int]]:
    """Return the edges of a ring in which each node is linked to `neighbours` nearby nodes."""
    distances = range(1, neighbours // 2 + 1)
    edges = [(u, (u + distance) % nodes) for distance in distances for u in range(nodes)]
    if neighbours % 2 == 0:
        return edges

    # For an odd degree, each node needs one more edge. The ring is cut into blocks, and the nodes
    # in a block's first half are linked to those in its second half. For degree 3, the first block
    # has the nodes 0 to 3, and gets the edges (0, 2) and (1, 3).
    block_size = neighbours + 1
    for first in range(0, nodes - block_size + 1, block_size):
        # The last block also takes the nodes that are too few for another block.
        is_last_block = first + 2 * block_size > nodes
        size = nodes - first if is_last_block else block_size
        half = size // 2
        edges += [(first + i, first + i + half) for i in range(half)]
    return edges
