import numpy as np

import fedscale as fs


class Halves(fs.Data):
    """Clients of even number share the first half of the classes, the others the second."""

    def share(self, labels, clients, rng):
        first = labels < np.median(np.unique(labels))
        groups = [rng.permutation(np.flatnonzero(half)) for half in (first, ~first)]
        return [groups[c % 2][c // 2 :: -(-clients // 2)] for c in range(clients)]
