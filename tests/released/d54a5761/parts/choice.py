import numpy as np

import fedscale as fs


class Choice(fs.Regime):
    """Sample candidates, then train those with the highest loss."""

    cohort_aware = True
    server = True
    survey_each_step = True
    drawn: int = 10
    part: int = 5

    def collect_client_stats(self, clients):
        return {"loss": clients.losses()}  # on each client's training data

    def steps(self, run, client_stats, start):
        clients = run.data.clients
        for number in range(start, self.total(run) + 1):
            drawn = run.rng(self, number).permutation(clients)[: self.drawn]
            chosen = drawn[np.argsort(-client_stats["loss"][drawn])][: self.part]
            active = np.isin(np.arange(clients), chosen)
            weights = active / active.sum()
            yield fs.Step(round=number, weights=weights, active=active, messages=1 * active)
