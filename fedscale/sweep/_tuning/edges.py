"""Decide whether a search's trials suggest better values beyond the end of a range."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import combinations

MIN_TRIALS = 4
"""The trend is taken over the half of the trials that is nearest to the end, or over this many."""
MIN_CORRELATION = 0.5
"""The rank correlation, Kendall's τ, above which the scores count as rising."""


def rises_towards_end(trials: Sequence[tuple[float, float]]) -> bool:
    """Return whether the trials near an end of a range improve as they approach it.

    Each trial is its distance from that end and its merit, which is higher for better scores.
    """
    distances = sorted(distance for distance, _ in trials)
    further = [distance for distance in distances if distance > distances[0]]
    if not further:
        return False
    # Many trials may share the last value of an integer setting, so the next value counts too.
    limit = max(further[0], *distances[: max(MIN_TRIALS, len(trials) // 2)])
    nearest = sorted(trial for trial in trials if trial[0] <= limit)
    signs = [
        (outer_merit > inner_merit) - (outer_merit < inner_merit)
        for (outer, outer_merit), (inner, inner_merit) in combinations(nearest, 2)
        if outer < inner
    ]
    return sum(signs) > MIN_CORRELATION * len(signs)
