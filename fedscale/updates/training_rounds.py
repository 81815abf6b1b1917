"""Which clients train in which rounds of a private run, and how often their data is released.

If the clients add the noise, the cohorts of a built-in protocol follow from the seed, so they are
known in advance. Both the calibration of the noise and the accountant read them here.
"""

from __future__ import annotations

from collections.abc import Hashable
from functools import lru_cache
from typing import Any, NamedTuple, cast

import numpy as np

from fedscale.core.feature_checks import custom_hooks
from fedscale.core.part import RunSettings
from fedscale.regimes.base import Regime, SamplingRegime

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
    return _cached_counts(cast(Hashable, run)).by_client  # A configuration is immutable.


def most_trainings(run: RunSettings, round: int) -> int:
    """Return the largest number of rounds in which one client has trained by the end of `round`."""
    largest = _cached_counts(cast(Hashable, run)).largest_by_round
    return largest[min(round, len(largest) - 1)]


class _Counts(NamedTuple):
    by_client: np.ndarray
    largest_by_round: tuple[int, ...]
    """The largest count of any client so far, from round 0."""


@lru_cache(_CACHED_RUNS)
def _cached_counts(run: RunSettings) -> _Counts:
    counts = np.zeros(run.data.clients, np.int64)
    largest = [0]
    for round in range(1, run.regime.total(run) + 1):
        ids = training_clients(run, round)
        counts[ids] += 1
        largest.append(int(counts[ids].max(initial=largest[-1])))
    counts.flags.writeable = False
    return _Counts(counts, tuple(largest))


def count_releases(run: RunSettings, round: int) -> int:
    """Return the number of noisy releases of a client's data by the end of `round`.

    The privacy accountant composes this many Gaussian mechanisms. Each local training and each
    computation of feature statistics is one release; averaging noisy models costs no privacy. A
    custom communication protocol is assumed to use the data in every round.
    """
    training_rounds, statistics_rounds = release_bounds(run, round)
    num_updates = training_rounds if run.trains else 0  # Some methods do not train at all.
    # Clients send feature statistics only if the classifier head is fitted from them.
    num_statistics = statistics_rounds if run.head.from_statistics else 0
    return int(num_updates + num_statistics)


def release_bounds(run: RunSettings, round: int) -> tuple[int, int]:
    """Return upper bounds on the (training rounds, feature-statistics rounds) up to `round`."""
    protocol: Any = run.regime  # The communication protocol plans the rounds, and counts them.
    # `custom_hooks` returns those of the named methods that a user's subclass overrides.
    plans_own_rounds = custom_hooks(protocol, "steps", "_cohort_step")
    if plans_own_rounds:
        # The counts that such a subclass inherits from a built-in protocol may be too low. The base
        # class `Regime` is asked instead. It returns (round, round), which is always safe.
        return Regime._releases(protocol, run, round)
    return protocol._releases(run, round)
