"""Split clusters of clients by spectral bisection and cache their connectivity, for SSD-FL.

A cluster's conductance Φ (`phi`) is low if its links have a bottleneck. Spectral bisection sorts
the clients by the Fiedler vector, the eigenvector of the mixing matrix's second largest eigenvalue.
It then cuts that order in two, so a cut is identified by the size of its first half, the prefix.

As in the SSD-FL paper, the code calls a client a device, and a cluster is one part of a partition.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from dataclasses import dataclass

import networkx as nx
import numpy as np
from scipy.sparse import csr_array

from fedscale.regimes.graphs.metropolis import edge_weights
from fedscale.regimes.graphs.topology import EdgeList
from fedscale.regimes.ssdfl import conductance
from fedscale.regimes.ssdfl.fiedler import LANCZOS, Matrix, spectrum

log = logging.getLogger(__name__)

MAX_EXHAUSTIVE_DEVICES = 64
"""The splitting rule "maxmin" tries every prefix of a cluster up to this size."""

MAX_TRIAL_CUTS = 16
"""In a larger cluster, "maxmin" tries only this many cuts, those with the lowest conductance."""

TIE_TOLERANCE = 1e-12
"""Tolerance within which conductances are considered equal."""


@dataclass(frozen=True, eq=False)
class Subgraph:
    """A cluster of clients (devices), with measures of how well it is connected.

    The measures refer to the Metropolis mixing matrix of the links inside the cluster.

    Attributes:
        devices: the sorted device IDs.
        phi: the matrix's conductance; 0 for one device and for a disconnected cluster.
        exact: whether phi is exact (at most 14 devices), rather than an upper bound.
        lambda2, lambda_min: its second largest and smallest eigenvalues; 1 for one device.
        order: indices into `devices`, sorted by the eigenvector of `lambda2`.
    """

    devices: tuple[int, ...]
    phi: float
    exact: bool
    lambda2: float
    lambda_min: float
    order: np.ndarray


class Partitions:
    """Splits a communication graph into clusters and caches each cluster's connectivity.

    Attributes:
        devices: the number of clients. In contrast, an argument `devices` holds client IDs.
        links: the sorted edges as rows of two client IDs, with the smaller ID first.
        lazy: whether gossip uses (I + W)/2 instead of the mixing matrix W.
    """

    def __init__(self, graph: nx.Graph, lazy: bool) -> None:
        if not isinstance(graph, nx.Graph) or graph.is_directed():
            raise ValueError(
                f"graph={type(graph).__name__}: clients cannot be clustered on this type of graph; "
                "pass an undirected NetworkX graph"
            )
        if not len(graph) or set(graph) != set(range(len(graph))):
            raise ValueError(
                f"graph={graph}: clustering needs a non-empty graph whose nodes are the client IDs "
                "0, 1, 2 and so on; renumber the nodes with "
                "networkx.convert_node_labels_to_integers"
            )
        self.devices = len(graph)
        self.lazy = lazy
        self.links = EdgeList.of(graph).pairs
        # These are the caches of `part`, `split` and `remembered`.
        self._parts: dict[tuple[int, ...], Subgraph] = {}
        self._splits: dict[tuple[tuple[int, ...], str], tuple[Subgraph, Subgraph]] = {}
        self._values: dict[tuple[str, tuple[int, ...]], float] = {}

    def start(self) -> tuple[list[Subgraph], list[int]]:
        """Return the initial clusters (the graph's connected components) and the isolated clients.

        A client without links appears only in the second list.
        """
        # Each component is an array of client IDs.
        components = EdgeList(self.devices, self.links).components()
        isolated = [int(ids[0]) for ids in components if len(ids) == 1]
        clusters = [self.part(tuple(ids.tolist())) for ids in components if len(ids) > 1]
        return clusters, isolated

    def part(self, devices: tuple[int, ...]) -> Subgraph:
        """Return the `Subgraph` of a cluster, given its sorted client IDs; the result is cached."""
        if devices not in self._parts:
            self._parts[devices] = _analyze(devices, self.weights(devices))
        return self._parts[devices]

    def inside(self, devices: tuple[int, ...]) -> np.ndarray:
        """Return the indices of the graph's edges that connect two of the clients in `devices`."""
        is_member = np.zeros(self.devices, dtype=bool)
        is_member[list(devices)] = True
        return np.flatnonzero(is_member[self.links].all(axis=1))

    def weights(self, devices: tuple[int, ...]) -> Matrix:
        """Return the Metropolis mixing matrix of the cluster with the sorted client IDs `devices`.

        The matrix is sparse for more than 200 clients.
        """
        # The matrix numbers the cluster's clients from 0, so `position` maps each ID to its row.
        position = np.zeros(self.devices, dtype=int)
        position[list(devices)] = np.arange(len(devices))
        inner_links = self.links[self.inside(devices)]  # (number of links, 2)
        u, v = position[inner_links].T
        return metropolis(len(devices), u, v, self.lazy)

    def remembered(self, name: str, part: Subgraph, compute: Callable[[], float]) -> float:
        """Return `compute()`, caching the result under `name` for the cluster `part`."""
        key = name, part.devices
        if key not in self._values:
            self._values[key] = compute()
        return self._values[key]

    def split(self, part: Subgraph, how: str) -> tuple[Subgraph, Subgraph]:
        """Split a cluster of at least two devices in two by spectral bisection.

        The devices are sorted by their entries in the Fiedler vector, and a prefix of that order
        becomes one part.

        Args:
            part: the cluster.
            how: the rule that chooses the prefix. "cut" chooses the weakest connection between the
                halves. "maxmin" maximizes the conductance of the worse half, as in the paper.
        """
        key = part.devices, how
        if key not in self._splits:
            size = self._prefix_size(part, how)
            a, b = (self.part(devices) for devices in _halves(part, size))
            # The half with the lowest client ID comes first.
            self._splits[key] = (a, b) if a.devices[0] < b.devices[0] else (b, a)
        return self._splits[key]

    def _prefix_size(self, cluster: Subgraph, split_rule: str) -> int:
        """Return the size of the prefix that `split_rule` cuts from a cluster."""
        A = self.weights(cluster.devices)
        n = len(cluster.devices)
        # The next three arrays have one entry for each of the n − 1 possible cuts.
        all_sizes = np.arange(1, n)
        cut_conductances = conductance.cuts(A, cluster.order)
        is_usable = conductance.connected_prefixes(A, cluster.order)  # Both halves are connected.
        is_usable[[0, -1]] = False  # The first and the last cut would leave a device alone.
        if not is_usable.any():  # The cluster has to be split anyway, so any cut will do.
            is_usable[:] = True
        usable_sizes = all_sizes[is_usable]
        usable_conductances = cut_conductances[is_usable]

        if split_rule == "cut":
            return _weakest_cut(usable_sizes, usable_conductances, n)
        if n <= MAX_EXHAUSTIVE_DEVICES:
            return self._maxmin(cluster, all_sizes)
        # Rounding makes cuts that differ only by numerical noise tie, so their order is stable.
        rounded = np.round(usable_conductances, 12)
        weakest = np.argsort(rounded, kind="stable")[:MAX_TRIAL_CUTS]
        log.info("maxmin: %d of %d prefixes of a cluster tried", len(weakest), n - 1)
        return self._maxmin(cluster, np.sort(usable_sizes[weakest]))

    def _maxmin(self, cluster: Subgraph, prefix_sizes: np.ndarray) -> int:
        """Return the one of the `prefix_sizes` that maximizes the worse half's conductance."""
        best_phi = -1.0
        best_size = int(prefix_sizes[0])
        for prefix_size in prefix_sizes.tolist():
            worse_phi = min(self._phi(devices) for devices in _halves(cluster, prefix_size))
            if worse_phi > best_phi + TIE_TOLERANCE:
                best_phi = worse_phi
                best_size = prefix_size
        return best_size

    def _phi(self, devices: tuple[int, ...]) -> float:
        """Return the conductance of a half that `_maxmin` is trying."""
        if len(devices) <= MAX_EXHAUSTIVE_DEVICES:
            return self.part(devices).phi
        # Large halves rarely recur, and caching them would use too much memory.
        return _analyze(devices, self.weights(devices)).phi


def metropolis(n: int, u: np.ndarray, v: np.ndarray, lazy: bool) -> Matrix:
    """Return the Metropolis mixing matrix of the n-node graph with the edges (u[i], v[i]).

    The matrix is dense for up to 200 nodes and sparse for larger graphs.
    """
    # An edge has the weight 1 / (1 + the larger degree of its nodes), which the lazy matrix
    # (I + W)/2 halves.
    weights = edge_weights(EdgeList(n, np.stack([u, v], 1))) / (2.0 if lazy else 1.0)
    # `sums` is the total weight of each node's edges. The diagonal makes every row sum to 1.
    sums = np.bincount(u, weights, minlength=n) + np.bincount(v, weights, minlength=n)
    if n <= LANCZOS:  # Only larger matrices go to the sparse Lanczos eigensolver.
        dense = np.diag(1.0 - sums)
        dense[u, v] = dense[v, u] = weights
        return dense
    # The entries are the edges in one direction, the edges in the other, and the diagonal.
    node = np.arange(n)
    rows = np.concatenate([u, v, node])
    columns = np.concatenate([v, u, node])
    return csr_array((np.concatenate([weights, weights, 1.0 - sums]), (rows, columns)), (n, n))


def _analyze(devices: tuple[int, ...], A: Matrix) -> Subgraph:
    """Measure the connectivity of a cluster with the mixing matrix `A`."""
    spectral = spectrum(A)
    exact = len(devices) <= conductance.MAX_EXACT_NODES
    phi = conductance.conductance(A, spectral.order)
    return Subgraph(devices, phi, exact, spectral.lambda2, spectral.lambda_min, spectral.order)


def _weakest_cut(sizes: np.ndarray, conductances: np.ndarray, n: int) -> int:
    """Return the one of the ascending prefix `sizes` whose cut has the lowest conductance.

    Among tied cuts, the one that divides the `n` devices most evenly wins, and then the first.
    """
    tied_sizes = sizes[conductances <= conductances.min() + TIE_TOLERANCE]
    imbalance = np.abs(tied_sizes - (n - tied_sizes))  # the difference between the halves' sizes
    return int(tied_sizes[imbalance.argmin()])


def _halves(cluster: Subgraph, prefix_size: int) -> tuple[tuple[int, ...], tuple[int, ...]]:
    """Split a cluster into its first `prefix_size` clients and the rest, in Fiedler order."""
    devices = np.array(cluster.devices)
    first = np.sort(devices[cluster.order[:prefix_size]])
    second = np.sort(devices[cluster.order[prefix_size:]])
    return tuple(first.tolist()), tuple(second.tolist())
