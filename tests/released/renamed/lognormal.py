import numpy as np

import fedscale as fs


class Lognormal(fs.Data):
    spread: float = 1.0

    def split(self, labels, clients, rng):
        p = rng.lognormal(0, self.spread, clients)
        cuts = (np.cumsum(p / p.sum())[:-1] * len(labels)).astype(int)
        return np.split(rng.permutation(len(labels)), cuts)
