"""Mixing matrices: symmetric, doubly stochastic weights on a communication graph."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from fedscale.core.lazy import nx
from fedscale.regimes.graphs.metropolis import edge_weights
from fedscale.regimes.graphs.topology import EdgeList

if TYPE_CHECKING:
    from scipy.sparse import csr_array, sparray

DENSE_LIMIT = 512
"""Largest number of clients for which a sparse matrix is temporarily converted to a dense one."""
LANCZOS_STEPS = 48
"""Number of iterations used to estimate the mixing factor of a large sparse matrix."""


def metropolis(graph: nx.Graph | EdgeList, lazy: bool = False) -> np.ndarray:
    """Return a graph's Metropolis mixing matrix as a dense (M, M) float64 array, for M clients.

    An edge has weight 1 / (1 + max(deg u, deg v)), and the diagonal completes each row to 1. The
    matrix is symmetric and doubly stochastic on every undirected graph, whereas uniform weights are
    so only on regular graphs. Use `sparse_metropolis` for many clients.

    Args:
        graph: a graph on the nodes 0 … M−1; self-loops and edge weights are ignored.
        lazy: return (I + W) / 2, which has no negative eigenvalues.

    Raises:
        ValueError: the graph is directed, or its nodes are not 0 … M−1.

    Examples:
        >>> import networkx as nx
        >>> import fedscale as fs
        >>> fs.metropolis(nx.path_graph(2)).tolist()
        [[0.5, 0.5], [0.5, 0.5]]
    """
    edges = EdgeList.of(graph)
    u, v = edges.pairs.T
    weights = np.zeros((edges.nodes, edges.nodes))
    weights[u, v] = weights[v, u] = edge_weights(edges)
    np.fill_diagonal(weights, 1.0 - weights.sum(axis=1))
    return (np.eye(edges.nodes) + weights) / 2 if lazy else weights


def sparse_metropolis(graph: nx.Graph | EdgeList, lazy: bool = False) -> csr_array:
    """Return the Metropolis mixing matrix in CSR format, with sorted indices and no stored zeros.

    `graph` and `lazy` are as in `metropolis`, whose values it equals bit for bit up to 512 clients.
    Above that, the diagonal is summed in a different order and agrees to rounding.

    Examples:
        >>> import fedscale as fs
        >>> import networkx as nx
        >>> weights = fs.sparse_metropolis(nx.cycle_graph(1000))
        >>> weights.shape, weights.nnz
        ((1000, 1000), 3000)
    """
    from scipy import sparse

    edges = EdgeList.of(graph)
    if edges.nodes <= DENSE_LIMIT:
        return sparse.csr_array(metropolis(edges, lazy))
    weights = edges.adjacency(edge_weights(edges) / (2 if lazy else 1))
    weights = weights + sparse.diags_array(1.0 - weights.sum(axis=1), format="csr")
    weights.sort_indices()
    return weights


def mixing_factor(W: np.ndarray | sparray) -> float:
    """Return ρ, the worst-case fraction of model disagreement left after one gossip step.

    For the mixing matrix W of M clients, ρ = ‖W − 11ᵀW/M‖₂.

    ρ is 0 for a complete graph or a server. It is 1 for a disconnected graph, which includes any
    gossip round with an idle client.

    The result is exact for dense input and up to 512 clients. For a larger sparse matrix it is a
    deterministic Lanczos estimate that costs O(M + E). The estimate is a lower bound, typically
    within 0.001 of ρ, so it does not resolve a smaller spectral gap 1 − ρ, such as a long ring's.

    Args:
        W: an (M, M) mixing matrix whose rows sum to 1.
    """
    if hasattr(W, "tocsr") and W.shape[0] > DENSE_LIMIT:
        return _estimate_mixing_factor(W.tocsr())
    dense = W.toarray() if hasattr(W, "toarray") else W
    # The spectral norm of a symmetric matrix is its largest absolute eigenvalue.
    if np.array_equal(dense, dense.T):
        return float(np.abs(np.linalg.eigvalsh(dense - 1.0 / len(dense))).max())
    return float(np.linalg.norm(dense - dense.mean(axis=0), 2))


def _estimate_mixing_factor(W: csr_array) -> float:
    """Estimate the worst-case fraction of disagreement left after gossip with mixing matrix W.

    This is the spectral norm of W minus its column means, found by deterministic Lanczos iteration.
    """
    from scipy.linalg import eigvalsh_tridiagonal
    from scipy.sparse.csgraph import connected_components

    # Inner products avoid BLAS, whose rounding depends on the number of threads.
    vector = np.random.default_rng(0).standard_normal(W.shape[0])
    vector /= np.sqrt(np.square(vector).sum())
    transposed = W.T
    # With A = W minus its column means, the iteration builds a tridiagonal matrix (`diagonal`, and
    # `norms` beside it) whose largest eigenvalue approaches that of AᵀA, which is ρ².
    previous = np.zeros_like(vector)
    diagonal = []
    norms = [0.0]
    for _ in range(LANCZOS_STEPS):
        mixed = W @ vector
        mixed -= mixed.mean()
        diagonal.append(np.square(mixed).sum())
        residual = transposed @ mixed - diagonal[-1] * vector - norms[-1] * previous
        norms.append(np.sqrt(np.square(residual).sum()))
        if norms[-1] < 1e-12:
            break
        previous = vector
        vector = residual / norms[-1]
    estimate = float(np.sqrt(eigvalsh_tridiagonal(diagonal, norms[1:-1])[-1]))
    # The estimate only approaches 1 for a disconnected graph, so that case is tested exactly.
    if 0.99 < estimate < 1 + 1e-9 and connected_components(W != 0, directed=False)[0] > 1:
        return 1.0
    return estimate
