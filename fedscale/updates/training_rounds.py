"""Which clients train in which rounds of a DP-SGD run.

DP-SGD accepts only protocols whose cohorts follow from the seed, so they are known in advance. Both
the calibration of the noise and the accountant read them here.
"""

from __future__ import annotations

from collections.abc import Hashable
from functools import lru_cache
from typing import cast

import numpy as np

from fedscale.core.part import RunSettings
from fedscale.regimes.base import SamplingRegime
from fedscale.updates.privacy import count_releases

_CACHED_RUNS = 4


def training_clients(run: RunSettings, round: int) -> np.ndarray:
    """Return the IDs of the clients that train in a round."""
    only_mixes = count_releases(run, round) == count_releases(run, round - 1)
    if only_mixes:
        return np.arange(0)
    if isinstance(run.regime, SamplingRegime):
        return run.regime.sample_cohort(run, round).ids
    return np.arange(run.data.clients)


def rounds_per_client(run: RunSettings) -> np.ndarray:
    """Return the number of rounds of the whole run in which each client trains."""
    return _cached_counts(cast(Hashable, run))  # A configuration is immutable.


@lru_cache(_CACHED_RUNS)
def _cached_counts(run: RunSettings) -> np.ndarray:
    counts = np.zeros(run.data.clients, np.int64)
    for round in range(1, run.regime.total(run) + 1):
        counts[training_clients(run, round)] += 1
    counts.flags.writeable = False
    return counts
