"""Format the numbers in the cells of a summary table. A missing number becomes a dash."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np

from fedscale.report import _objective
from fedscale.tasks.measures import Measure


def score_text(row: Mapping[Any, Any], name: str, score: Measure) -> str:
    """Format a metric's mean and standard deviation, as percentages where appropriate."""
    mean = score.factor * row[name]
    std = score.factor * row[f"{name}_std"]
    return mean_std_text(mean, std, _decimals(score))


def difference_text(mean: float, half_width: float, score: Measure, margin: float) -> str:
    """Format the mean score difference between a configuration and its baseline.

    A star marks a difference whose interval, `mean` ± `half_width`, lies beyond ± `margin`.
    """
    star = "*" if abs(mean) > half_width + margin else ""
    return star + mean_std_text(score.factor * mean, score.factor * half_width, _decimals(score))


def _decimals(score: Measure) -> int | None:
    """Return how many decimals to show, or None for an objective whose scale is unknown."""
    if score.percent:
        return 1
    return None if score.name == _objective.VALUE else 3


def mean_std_text(mean: float, std: float, decimals: int | None = None) -> str:
    """Format "mean ± std" with equal decimals; by default the mean has three significant digits."""
    if not np.isfinite(mean):
        return number_text(mean)
    shown = number_text(mean) if decimals is None else f"{mean:.{decimals}f}"
    is_constant = std == 0 and decimals is None  # such as a number of weights
    if is_constant or not np.isfinite(std):
        return shown
    if "e" in shown:  # The mean is in scientific notation.
        return f"{shown} ± {std:.0e}"
    shown_decimals = len(shown.partition(".")[2])
    return f"{shown} ± {std:.{shown_decimals}f}"


def number_text(value: float) -> str:
    """Format a number with three significant digits, using an exponent only for extreme values."""
    if not np.isfinite(value):
        return "–" if np.isnan(value) else str(value)
    if value == 0:
        return "0"
    if not 1e-4 <= abs(value) < 1e6:
        return f"{value:.2e}"
    # For example, 12.34 has the exponent 1, so one decimal gives three significant digits.
    exponent = int(np.floor(np.log10(abs(value))))
    return f"{value:.{max(0, 2 - exponent)}f}"


def bytes_text(count: float) -> str:
    if not np.isfinite(count):
        return "–"
    for unit, size in (("GB", 1e9), ("MB", 1e6), ("kB", 1e3)):
        if count >= size:
            return f"{count / size:.1f} {unit}"
    return f"{count:.0f} B"
