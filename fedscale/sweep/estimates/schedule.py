"""Estimate how long runs take if some of them wait for the results of others."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import NamedTuple

from fedscale.config import RunConfig


class Wave(NamedTuple):
    """Runs that can train at the same time, each for about as long as `example`."""

    example: RunConfig
    size: int


class Schedule(NamedTuple):
    """What limits the parallelism of a sweep, besides the number of CPUs."""

    max_parallel: float = math.inf
    searches: Sequence[Sequence[Wave]] = ()
    """The consecutive waves of each search. All searches end before the test runs start."""

    @property
    def examples(self) -> list[RunConfig]:
        """One run of each search."""
        return [waves[0].example for waves in self.searches if waves]

    def tuning_seconds(self, seconds_of: Callable[[RunConfig], float], parallel: int) -> float:
        """Return the least time that the searches need if `parallel` runs fit at once."""
        total = 0.0
        longest_search = 0.0
        for waves in self.searches:
            total += sum(seconds_of(run) * size for run, size in waves)
            alone = sum(seconds_of(run) * math.ceil(size / parallel) for run, size in waves)
            longest_search = max(longest_search, alone)
        return max(total / parallel, longest_search)
