import numpy as np

import fedscale as fs
from fedscale.regimes.server import Server


class FirstFew(Server):
    count: int = 0

    def steps(self, run, facts, start):
        active = np.arange(run.data.clients) < (self.count or 2)
        for round in range(start, run.rounds + 1):
            yield fs.Step(round, np.tile(active / active.sum(), (len(active), 1)), active)
