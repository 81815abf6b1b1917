"""Turn the values of each seed into table cells, with the best of each column in bold.

A cell reads like "81.2 ± 0.4↗ (n=2) (+1.3 ± 0.6)": the mean and standard deviation over seeds, a
mark if the score was still rising, the number of seeds if it is unusual, and the difference from
the baseline row with half of its confidence interval.

The interval is a t-interval, unless the sweep used `--until`, which adds seeds until a comparison
is decided. Such a sweep needs the wider intervals of the module `sequential`.
"""

from __future__ import annotations

import math
import re
import statistics
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from typing import TypeVar

import pandas as pd

from fedscale.report import differences, sequential
from fedscale.report._results._intervals import Interval, Searches, interval
from fedscale.report._table.model import Cell

Row = TypeVar("Row", bound=Hashable)
RISING = "↗"


@dataclass(frozen=True)
class Sample:
    """The data of one cell: the values of one metric in the runs of one configuration."""

    by_seed: Mapping[int, float]
    """The values of the completed runs that have one."""
    missing: str = ""
    """Why some runs have no value, such as "diverged", or "" if all have one.

    The mean of the remaining runs would be too favourable, so such a cell is never bold.
    """
    rising: bool = False
    """Whether the score was still rising at the last round."""
    note: str = ""
    """A text to show in parentheses if the cell has no difference from the baseline."""
    worst: Sequence[float] = ()
    """The worst client's value in each run. Only the intervals of `--until` use it."""
    searches: Searches = ()

    @property
    def mean(self) -> float:
        """The mean over seeds, or NaN."""
        return statistics.fmean(self.by_seed.values()) if self.by_seed else math.nan

    @property
    def std(self) -> float:
        """The sample standard deviation over seeds, or NaN with fewer than two."""
        return statistics.stdev(self.by_seed.values()) if len(self.by_seed) > 1 else math.nan


@dataclass(frozen=True)
class Style:
    """How the cells of a column are written and ranked."""

    best: str | None = None
    """Whether the "max" or the "min" is best; None leaves the column without bold."""
    decimals: int | None = None
    """The number of decimal places, or None to choose it from the column's means."""
    unit: float = 1.0
    """The values are divided by this for display, such as by 1e6 to show bytes as megabytes."""
    zero_spread: bool = True
    """Whether to write a standard deviation of 0."""
    bold_ties: bool = True
    """Whether the best value is bold even if most rows have it."""
    factor: float = 1.0
    """The factor that a `Sample`'s values already include, such as 100 for percentages."""


def format_column(
    samples: Mapping[Row, Sample],
    style: Style,
    seeds: int,
    baseline: Row | None = None,
    comparisons: int = 1,
    is_adaptive: bool = False,
) -> dict[Row, Cell]:
    """Return the cells of one column, by row. Means that are written alike tie for the best.

    Args:
        samples: The rows that have runs in this column.
        style: The column's number format and direction.
        seeds: The table's usual number of seeds. A cell with another number states it.
        baseline: The row from which the other rows' paired differences are given.
        comparisons: The number of differences in the table, which share the error rate.
        is_adaptive: Whether `--until` chose the number of seeds, which widens the intervals.
    """
    intervals = {}
    if baseline is not None and baseline in samples:
        for row in samples.keys() - {baseline}:
            intervals[row] = difference(
                samples[row], samples[baseline], style.factor, comparisons, is_adaptive
            )
    return format_rivals(samples, style, seeds, intervals)


def format_rivals(
    samples: Mapping[Row, Sample], style: Style, seeds: int, intervals: Mapping[Row, Interval]
) -> dict[Row, Cell]:
    """Like `format_column`, for any cells that compete, given their differences from a baseline."""
    divisor = style.unit
    means = {row: sample.mean / divisor for row, sample in samples.items() if sample.by_seed}
    number_format = (
        _number_format([*means.values()]) if style.decimals is None else f".{style.decimals}f"
    )
    # The means are rounded as they are printed, so that those that look equal tie.
    rounded_means = {
        row: float(format(mean, number_format))
        for row, mean in means.items()
        if not samples[row].missing
    }
    bold_value = _bold_value(list(rounded_means.values()), style, num_rows=len(samples))
    cells = {}
    for row, sample in samples.items():
        if not sample.by_seed:
            cells[row] = Cell(sample.missing or "–")
            continue
        text = format(means[row], number_format) + _spread_text(sample, style, number_format)
        difference_text = ""
        if row in intervals:
            mean, margin = intervals[row]
            difference_text = _difference_text(mean / divisor, margin / divisor, number_format)
        suffix = _suffix(sample, seeds, note=difference_text or sample.note)
        is_best = bold_value is not None and rounded_means.get(row) == bold_value
        cells[row] = Cell(text, bold=is_best, suffix=suffix)
    return cells


def _spread_text(sample: Sample, style: Style, number_format: str) -> str:
    """Return the standard deviation as in " ± 0.4", or "" if it is not shown."""
    std = sample.std  # With a single seed, it is NaN and fails both comparisons.
    if std > 0 or (std == 0 and style.zero_spread):
        return f" ± {std / style.unit:{number_format}}"
    return ""


def _suffix(sample: Sample, usual_seeds: int, note: str) -> str:
    """Return the part of a cell that follows its value, as in "↗ (n=2) (+1.3 ± 0.6)"."""
    suffix = RISING if sample.rising else ""
    if len(sample.by_seed) != usual_seeds or sample.missing:
        suffix += f" (n={len(sample.by_seed)})"
    if note:
        suffix += f" ({note})"
    return suffix


def _bold_value(means: Sequence[float], style: Style, num_rows: int) -> float | None:
    """Return the best of the rounded means, or None if no cell of the column is to be bold."""
    if not style.best or not means or num_rows < 2:
        return None
    best = max(means) if style.best == "max" else min(means)
    is_majority = 2 * means.count(best) > num_rows
    if is_majority and not style.bold_ties:
        return None
    return best


def _number_format(means: Sequence[float]) -> str:
    """Return a format that gives the smallest nonzero mean three significant digits.

    A column of whole numbers gets no decimal places, and one with very small or very large means
    gets scientific notation.
    """
    magnitudes = [abs(mean) for mean in means if mean]
    are_whole = all(magnitude == round(magnitude) for magnitude in magnitudes)
    if are_whole and max(magnitudes, default=0) < 1e9:
        return ".0f"
    if min(magnitudes) < 1e-4 or max(magnitudes) >= 1e9:
        return ".2e"
    # For example, 0.0123 has the exponent −2, and needs 2 − (−2) = 4 decimal places.
    exponent = math.floor(math.log10(min(magnitudes)))
    return f".{max(0, 2 - exponent)}f"


def difference(
    sample: Sample, baseline: Sample, factor: float, comparisons: int, is_adaptive: bool
) -> Interval:
    """Return the mean paired difference with its 95 % interval; `factor` is that of `Style`."""
    # `score_resolution` below needs accuracies as fractions, so percentages are converted back.
    scores = pd.Series(sample.by_seed, dtype=float) / factor
    baseline_scores = pd.Series(baseline.by_seed, dtype=float) / factor
    seed_differences = differences.paired(scores, baseline_scores).dropna()
    if len(seed_differences) < differences.MIN_SEEDS:
        return Interval(math.nan, math.nan)
    mean = seed_differences.mean()
    if not is_adaptive:
        searches = [*sample.searches, *baseline.searches]
        mean, margin = interval(seed_differences, searches, comparisons)
    elif sample.missing:  # `--until` gives no interval if a seed diverged.
        margin = math.nan
    else:
        # The resolution is the change in accuracy from one test sample, which is inferred from the
        # observed accuracies. It is a lower bound on the standard deviation of the differences,
        # which could otherwise be 0 by chance.
        worst_client_scores = pd.Series([*sample.worst, *baseline.worst], dtype=float)
        resolution = sequential.score_resolution(scores, baseline_scores, worst_client_scores)
        # `judge` computes the interval and decides whether more seeds are needed. Its argument
        # `within` affects only that decision, which is not used here.
        verdict = sequential.judge(
            [*seed_differences], within=0, count=comparisons, resolution=resolution
        )
        margin = verdict.half_width
    return Interval(factor * mean, factor * margin)


def _difference_text(mean: float, margin: float, number_format: str) -> str:
    """Return a text such as "+1.3 ± 0.6", or "" if the mean is NaN.

    A margin of 0 or NaN is left out.
    """
    if math.isnan(mean):
        return ""
    text = re.sub("^-", "−", format(mean, f"+{number_format}"))  # a minus sign, not a hyphen
    return f"{text} ± {margin:{number_format}}" if margin > 0 else text
