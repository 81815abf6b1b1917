"""The Metropolis-Hastings weights of a graph's edges."""

from __future__ import annotations

import numpy as np

from fedscale.regimes.graphs.topology import EdgeList


def edge_weights(edges: EdgeList) -> np.ndarray:
    """Return 1 / (1 + the larger degree of its two nodes) for each edge."""
    degree = np.bincount(edges.pairs.ravel(), minlength=edges.nodes)
    u, v = edges.pairs.T
    return np.asarray(1.0 / (1.0 + np.maximum(degree[u], degree[v])))
