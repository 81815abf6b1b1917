"""SSD-FL (arXiv:2606.06687): cycles of intra-cluster training and inter-cluster mixing.

`cycles` defines the protocol and its baselines, `formation` forms the clusters, and `bounds`
evaluates the paper's bounds during a run. The graph algorithms are in `fedscale.graphs`.
"""
