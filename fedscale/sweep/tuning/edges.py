"""Decide whether a search's trials suggest better values beyond the end of a range."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

MIN_GAIN = 0.01
"""Scores count as equal if they differ by less than this fraction of the winner's."""
MIN_DISTANCE = 0.05
"""Trials within this fraction of the range from the winner say little about the trend."""


class Trial(NamedTuple):
    """A trial as seen from one end of a range."""

    distance: float
    """Its distance from that end, as a fraction of the range."""
    merit: float
    """Its score, negated if that is minimized; −∞ if it has none."""


def rises_towards_end(winner: Trial, trials: Sequence[Trial]) -> bool:
    """Return whether the winner clearly beats all trials further inside, but not those beyond."""
    clearly_worse = winner.merit - MIN_GAIN * abs(winner.merit)
    inner = [merit for distance, merit in trials if distance > winner.distance + MIN_DISTANCE]
    outer = [merit for distance, merit in trials if distance < winner.distance]
    has_passed_peak = bool(outer) and max(outer) < clearly_worse
    return bool(inner) and max(inner) < clearly_worse and not has_passed_peak
