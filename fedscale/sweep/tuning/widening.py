"""Choose the trials with which a race looks beyond the default range of a learning rate.

These trials, the probes, open the next batch. They differ from an earlier trial in one rate only.
All points are in the sampler's coordinates, in which `local.lr` may be the effective rate.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from fedscale.sweep.axes import Axis

NUM_PROBES = 3
REACH = 30
"""The last probe lies at least this factor beyond the leader."""
OVERSHOOT = 10
"""It also lies at least this factor beyond the end of the range."""
SIMILAR = 2
"""A worse trial within this factor of the leader's rate does not show that the peak is passed."""
OUTER_PART = 1 / 3
MIN_TRIALS = 4
"""With fewer trials, a leader is usually outermost, so it must also lie in the `OUTER_PART`."""


class Result(NamedTuple):
    """A finished trial."""

    point: Mapping[str, Any]
    merit: float | None
    """Its score, negated if that is minimized; None if the trial has failed or was unstable."""


def probes(results: Sequence[Result], rates: Mapping[str, Axis]) -> list[dict[str, Any]]:
    """Return the next batch's probes, given the ranges of the `rates`, the main one first."""
    main_key = next(iter(rates))
    default = results[0]
    if _is_too_high(results, main_key):
        # Any of the rates may be the cause, so they take turns over the batches.
        key = min(rates, key=lambda key: round(math.log10(rates[key].high / rates[key].low)))
        return _spaced(default.point, key, rates[key].low, rates[key].low / REACH)

    stable = [(merit, point) for point, merit in results if merit is not None]
    _, leader = max(stable, key=lambda trial: trial[0])
    if len(stable) >= MIN_TRIALS and len({merit for merit, _ in stable}) == 1:
        # No trial has learned anything. Instability tells in which direction the rates are off.
        outermost = max if len(stable) == len(results) else min
        _, leader = outermost(stable, key=lambda trial: trial[1][main_key])
    for key, axis in rates.items():
        rate = leader[key]
        tried = [point[key] for point, _ in results]
        position = math.log(rate / axis.low) / math.log(axis.high / axis.low)
        outer_part = 1 if key == main_key and len(results) >= MIN_TRIALS else OUTER_PART
        if rate < SIMILAR * min(tried) and position <= outer_part:
            # A trial that leads only by being stable says little about the other settings.
            origin = default.point if default.merit is None and key == main_key else leader
            return _spaced(origin, key, rate, min(rate / REACH, axis.low / OVERSHOOT))
        if SIMILAR * rate > max(tried) and 1 - position <= outer_part:
            return _spaced(leader, key, rate, max(rate * REACH, axis.high * OVERSHOOT))

    # If even the default is unstable, the scores of the other trials may be mere noise.
    if default.merit is None and len(results) >= max(MIN_TRIALS, 2 * len(stable)):
        low = rates[main_key].low
        if leader[main_key] < OVERSHOOT * low:
            return _spaced(default.point, main_key, low, low / REACH)
    return []


def _is_too_high(results: Sequence[Result], key: str) -> bool:
    """Return whether most trials were unstable, including the one with the lowest rate.

    A few may seem stable even then, because a loss that explodes at once shows no spike.
    """
    lowest = min(results, key=lambda result: result.point[key])
    num_unstable = sum(merit is None for _, merit in results)
    return lowest.merit is None and num_unstable > len(results) / 2


def _spaced(point: Mapping[str, Any], key: str, start: float, end: float) -> list[dict[str, Any]]:
    """Return copies of `point` whose rates lead from after `start` to `end` on a log scale."""
    step = (end / start) ** (1 / NUM_PROBES)
    return [{**point, key: start * step**number} for number in range(1, NUM_PROBES + 1)]
