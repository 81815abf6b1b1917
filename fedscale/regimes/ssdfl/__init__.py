"""SSD-FL (arXiv:2606.06687): cycles of intra-cluster training and inter-cluster mixing.

`cycles` defines the protocol and its baselines, `formation` forms the clusters, and `bounds`
evaluates the paper's bounds during a run. The private modules hold the graph algorithms of the
clustering, which starts in `clusters`.
"""
