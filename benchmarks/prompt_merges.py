"""Time the matched mean against D-FROST's merge, for one round on a 5-regular graph.

    python benchmarks/prompt_merges.py

The drift is the clients' movement, relative to the size of their ten shared initial prompts.
"""

from __future__ import annotations

import time
import timeit
from itertools import product

import networkx as nx
import numpy as np
import torch

from fedscale.merge.matched import matched_mean
from fedscale.merge.ot import merge_neighbourhoods

DEGREE = 5
REPEATS = 5


def measure(clients: int, width: int, drift: float) -> np.ndarray:
    """Return the median CPU seconds of both merges, which take turns."""
    graph = nx.random_regular_graph(DEGREE, clients, seed=0)
    support = nx.to_numpy_array(graph) + np.eye(clients) > 0
    weights = np.full(DEGREE + 1, 1 / (DEGREE + 1))
    torch.manual_seed(0)
    previous = 0.03 * torch.randn(10, width).expand(clients, -1, -1)
    trained = previous + 0.03 * drift * torch.randn(previous.shape)

    def paper() -> None:
        merge_neighbourhoods(support, trained, previous, np.arange(clients))

    def matched() -> None:
        for senders in support:
            matched_mean(trained[senders].double().numpy(), weights)

    timers = [timeit.Timer(merge, timer=time.process_time) for merge in (paper, matched)]
    return np.median([[timer.timeit(1) for timer in timers] for _ in range(REPEATS)], axis=0)


def main() -> None:
    """Print the times at the CPU scale, the paper's scale, and with ten times its clients."""
    torch.set_num_threads(1)
    for (clients, width), drift in product([(10, 192), (50, 768), (500, 768)], [0.1, 10]):
        paper, matched = 1000 * measure(clients, width, drift)
        print(
            f"{clients} clients, width {width}, drift {drift}: D-FROST {paper:.0f} ms, "
            f"matched {matched:.0f} ms, ratio {matched / paper:.2f}"
        )


if __name__ == "__main__":
    main()
