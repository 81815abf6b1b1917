"""Choose the faulty clients of an attack."""

from __future__ import annotations

from functools import lru_cache

import numpy as np

from fedscale.core import seeds


@lru_cache(maxsize=4)
def faulty_mask(seed: int, clients: int, fraction: float, placement: str) -> np.ndarray:
    """Return a read-only mask that is True for the faulty clients.

    `placement` is "random", or "last" for the clients with the highest IDs.
    """
    count = int(fraction * clients + 0.5)  # Unlike `round`, this rounds halves up.
    mask = np.arange(clients) >= clients - count
    if placement == "random":
        seeds.component_stream(seed, "faulty clients").shuffle(mask)
    mask.flags.writeable = False  # All callers share the cached array.
    return mask
