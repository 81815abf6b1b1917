import numpy as np

import fedscale as fs


class Pairs(fs.Regime):
    """Average random pairs of clients; every third round has no training."""

    def unused_slots(self, run):
        return ("graph",)

    def steps(self, run, client_stats, start):
        clients = run.data.clients
        for number in range(start, self.total(run) + 1):
            order = run.rng(self, number).permutation(clients)
            weights = np.eye(clients)
            for u, v in zip(order[::2], order[1::2]):  # noqa: B905
                weights[[u, u, v, v], [u, v, u, v]] = 0.5
            yield fs.Step(round=number, weights=weights, train=number % 3 != 0)
