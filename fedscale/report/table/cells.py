"""Turn the values of each seed into table cells, with the best of each column in bold.

A cell reads like "81.2 ± 0.4↗ (n=2) (+1.3 ± 0.6)": the mean and standard deviation over seeds, a
mark if the score was still rising, the number of seeds if it is unusual, and the difference from
the baseline row with half of its confidence interval.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from itertools import compress

import pandas as pd

from fedscale.report.table import markup
from fedscale.report.table.model import Cell
from fedscale.report.table.samples import Sample
from fedscale.report.values import rank

RISING = "↗"
_MAX_RATIO = 1e6
"""Without an exponent, means that differ by this factor would need nine digits."""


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
    number_format: str = ""
    """A format such as ".2e", which takes the place of `decimals`."""


def uniform(style: Style, samples: Iterable[Sample]) -> Style:
    """Return a style that writes all these cells alike, even if they do not all compete."""
    scored = [sample for sample in samples if sample.by_seed]
    means = [sample.mean / style.unit for sample in scored]
    deviations = [sample.std / style.unit for sample in scored]
    has_spread = any(deviation > 0 for deviation in deviations)
    chosen = common_format(means, deviations) if style.decimals is None else f".{style.decimals}f"
    return replace(style, number_format=chosen, zero_spread=style.zero_spread or has_spread)


def format_column[Key](samples: Mapping[Key, Sample], style: Style, seeds: int) -> dict[Key, Cell]:
    """Return the texts of cells that compete. Means that are written alike tie for the best.

    Args:
        samples: The cells, which are usually those of one column.
        style: Their number format and direction.
        seeds: The table's usual number of seeds. A cell with another number states it.
    """
    divisor = style.unit
    means = {row: sample.mean / divisor for row, sample in samples.items() if sample.by_seed}
    number_format = style.number_format or uniform(style, samples.values()).number_format
    texts = {row: number(mean, number_format) for row, mean in means.items()}
    bold_rows = _bold_rows(texts, samples, style)
    cells = {}
    for row, sample in samples.items():
        caveats = [*map(markup.plain, sample.caveats)]
        if not sample.by_seed:
            cells[row] = Cell(sample.missing or "–", caveats=caveats)
            continue
        text = texts[row] + _spread_text(sample, style, number_format)
        mean, margin = sample.difference
        difference_text = _difference_text(mean / divisor, margin / divisor, number_format)
        suffix = _suffix(sample, seeds, note=difference_text or sample.note)
        cells[row] = Cell(text, row in bold_rows, suffix, caveats)
    return cells


def _spread_text(sample: Sample, style: Style, number_format: str) -> str:
    """Return the standard deviation as in " ± 0.4", or "" if it is not shown."""
    std = sample.std  # With a single seed, it is NaN and fails both comparisons.
    if std > 0 or (std == 0 and style.zero_spread):
        return f" ± {number(std / style.unit, number_format)}"
    return ""


def states_seed_count(sample: Sample, usual_seeds: int) -> bool:
    """Return whether a cell states its number of seeds: if it is unusual, or a run has no value."""
    return len(sample.by_seed) != usual_seeds or bool(sample.missing)


def _suffix(sample: Sample, usual_seeds: int, note: str) -> str:
    """Return the part of a cell that follows its value, as in "↗ (n=2) (+1.3 ± 0.6)"."""
    suffix = RISING if sample.is_rising else ""
    if states_seed_count(sample, usual_seeds):
        suffix += f" (n={len(sample.by_seed)})"
    if note:
        suffix += f" ({note})"
    return suffix


def reached_note(reached: float, runs: float) -> str:
    """Return a text such as " (2 of 3)" if some of a cell's runs have missed their target."""
    return f" ({reached:.0f} of {runs:.0f})" if reached < runs else ""


def _bold_rows[Key](
    texts: Mapping[Key, str], samples: Mapping[Key, Sample], style: Style
) -> set[Key]:
    """Return the cells with the best of the printed means `texts`, unless none is to be bold."""
    if not style.best or len(samples) < 2:
        return set()
    sign = 1 if style.best == "max" else -1
    means = pd.Series([sign * float(text) for text in texts.values()], dtype=float)
    has_lost_runs = pd.Series([bool(samples[row].missing) for row in texts], dtype=bool)
    best = {*compress(texts, rank.bold(means, has_lost_runs))}
    is_majority = 2 * len(best) > len(samples)
    return set() if is_majority and not style.bold_ties else best


def number(value: float, number_format: str) -> str:
    """Format a mean such that equal ones look alike, in whichever order they were added up."""
    return format(rank.without_noise(value), number_format)


def common_format(means: Iterable[float], deviations: Iterable[float] = ()) -> str:
    """Return a column's format, which gives the smallest nonzero mean three significant digits.

    A column of whole numbers gets no decimal places, and one with very small, very large or very
    different means gets scientific notation.
    """
    magnitudes = [abs(mean) for mean in means if mean and math.isfinite(mean)]
    shown = [*magnitudes, *filter(math.isfinite, deviations)]
    smallest = min(magnitudes, default=1)
    largest = max(magnitudes, default=1)
    if largest < 1e9 and all(value == round(value) for value in shown):
        return ".0f"
    if smallest < 1e-4 or largest >= min(1e9, _MAX_RATIO * smallest):
        return ".2e"
    return three_digits(smallest)


def three_digits(magnitude: float) -> str:
    """Return the format with three significant digits, such as ".4f" for 0.0123."""
    return f".{max(0, 2 - math.floor(math.log10(magnitude)))}f"


def byte_unit(count: float) -> tuple[float, str]:
    """Return the size and symbol of the largest unit that fits into a number of bytes."""
    units = ((1e9, "GB"), (1e6, "MB"), (1e3, "kB"))
    return next(((size, symbol) for size, symbol in units if count >= size), (1.0, "B"))


def _difference_text(mean: float, margin: float, number_format: str) -> str:
    """Return a text such as "+1.3 ± 0.6", or "" if the mean is NaN."""
    if math.isnan(mean):
        return ""
    text = re.sub("^-", "−", number(mean, f"+{number_format}"))  # a minus sign, not a hyphen
    return f"{text} ± {margin:{number_format}}" if margin >= 0 else text
