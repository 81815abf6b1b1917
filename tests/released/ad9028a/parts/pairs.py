import numpy as np

import fedscale as fs


class Pairs(fs.Regime):
    """Each client averages with one other, drawn anew in every step; every third only mixes."""

    def unused_slots(self, run):
        return ("graph",)

    def steps(self, run, facts, start):
        clients = run.data.clients
        for number in range(start, self.total(run) + 1):
            order = run.rng(self, number).permutation(clients)
            weights = np.eye(clients)
            for u, v in zip(order[::2], order[1::2]):  # noqa: B905
                weights[[u, u, v, v], [u, v, u, v]] = 0.5
            yield fs.Step(round=number, weights=weights, train=number % 3 != 0)
