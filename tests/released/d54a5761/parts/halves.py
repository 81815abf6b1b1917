import numpy as np

import fedscale as fs


class Halves(fs.Data):
    """Give the first half of the classes to even clients and the second half to odd ones."""

    def split(self, labels, clients, rng):
        first = labels < np.median(np.unique(labels))
        groups = [rng.permutation(np.flatnonzero(half)) for half in (first, ~first)]
        return [groups[c % 2][c // 2 :: -(-clients // 2)] for c in range(clients)]
