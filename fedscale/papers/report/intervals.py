"""Confidence intervals for a method's lead over the best of several rivals.

The true lead is the smallest of several mean differences. Its lower limit is the smallest of their
lower limits, and needs no correction (an intersection-union test). Any one difference can lower
the upper limit by chance, so the upper limits have a Bonferroni correction.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import NamedTuple

import numpy as np
from scipy.special import stdtrit

from fedscale.report.values import differences

POWER = 0.8
"""The probability with which a suggested number of seeds should decide a claim."""
_DECIMALS = 12
"""Means and errors are rounded, so that floating-point noise cannot break a tie."""


class Interval(NamedTuple):
    """An estimate with its confidence limits, which are infinite where nothing is known."""

    estimate: float = math.nan
    low: float = -math.inf
    high: float = math.inf


@dataclass(frozen=True)
class Mean:
    """The mean of one difference over seeds."""

    value: float = math.nan
    std: float = math.nan
    seeds: int = 0
    is_forecast: bool = False
    """Whether the seeds have not run yet, so that the limits must also allow for `POWER`."""
    may_be_larger: bool = False
    """Whether the difference could grow if the runs that missed their target trained longer."""
    may_be_smaller: bool = False

    @classmethod
    def of(cls, values: Iterable[float]) -> Mean:
        """Summarize one value per seed."""
        sample = np.array([*values], dtype=float)
        if not sample.size:
            return cls()
        std = float(sample.std(ddof=1)) if sample.size > 1 else math.nan
        return cls(round(float(sample.mean()), _DECIMALS), round(std, _DECIMALS), sample.size)

    def interval(self, comparisons: int, *, uncensored: bool = False) -> Interval:
        """Return one of `comparisons` simultaneous 95 % t-intervals.

        With `uncensored`, it covers the difference of runs that train until they reach the target.
        """
        if self.seeds < differences.MIN_SEEDS:
            return Interval(self.value)
        errors = differences.critical_value(self.seeds, comparisons)
        if self.is_forecast:
            errors += stdtrit(self.seeds - 1, POWER)
        margin = float(errors * self.std / math.sqrt(self.seeds))
        low = -math.inf if uncensored and self.may_be_smaller else self.value - margin
        high = math.inf if uncensored and self.may_be_larger else self.value + margin
        return Interval(self.value, low, high)


@dataclass(frozen=True)
class Evidence:
    """The differences behind a claim, whose lead is the largest of the groups' smallest means.

    Most claims have one group. The growth of a lead, min(a) − min(b), has a group a − b[j] for each
    rival j.
    """

    groups: Sequence[Sequence[Mean]]

    @property
    def seeds(self) -> int:
        """The fewest seeds of any difference."""
        return min(mean.seeds for group in self.groups for mean in group)

    @property
    def is_empty(self) -> bool:
        """Whether no difference has been measured."""
        return not any(mean.seeds for group in self.groups for mean in group)

    def smallest(self, claims: int = 1, *, uncensored: bool = False) -> Interval:
        """Return the interval of the lead, as one of `claims` that share the error rate."""
        interval = partial(Mean.interval, uncensored=uncensored)
        estimates = []
        lows = []
        highs = []
        for group in self.groups:
            lows.append(min(interval(mean, claims * len(self.groups)).low for mean in group))
            highs.append(min(interval(mean, claims * len(group)).high for mean in group))
            if measured := [mean.value for mean in group if mean.seeds]:
                estimates.append(min(measured))
        return Interval(max(estimates, default=math.nan), max(lows), max(highs))

    def largest(self, claims: int = 1) -> Interval:
        """Return the interval of the largest difference."""
        return Evidence([[mean] for group in self.groups for mean in group]).smallest(claims)

    def forecast(self, seeds: int) -> Evidence:
        """Return what `seeds` seeds should show if the measured means and deviations are true."""
        groups = []
        for group in self.groups:
            groups.append([replace(mean, seeds=seeds, is_forecast=True) for mean in group])
        return Evidence(groups)
