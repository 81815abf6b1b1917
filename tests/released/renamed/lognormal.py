import numpy as np

import fedscale as fs


class Lognormal(fs.Data):
    scale: float = 0.5

    def split(self, labels, clients, rng):
        p = rng.lognormal(0, self.scale, clients)
        cuts = (np.cumsum(p / p.sum())[:-1] * len(labels)).astype(int)
        return np.split(rng.permutation(len(labels)), cuts)
