"""Format the numbers in the cells of a summary table. A missing number becomes a dash."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fedscale.report.table.cells import byte_unit, common_format, number, three_digits
from fedscale.report.values import objective, scores
from fedscale.store.parquet.schemas import STATUSES
from fedscale.tasks.measures import Measure


def score_text(row: Mapping[Any, Any], name: str, score: Measure, spread: str = "std") -> str:
    """Format the columns `name` and `name_spread`, as percentages where appropriate."""
    decimals = scores.decimals(score.percent, is_score=score.name != objective.VALUE)
    return mean_std_text(score.factor * row[name], score.factor * row[f"{name}_{spread}"], decimals)


def column_texts(
    means: Sequence[float], spreads: Sequence[float], number_format: str = ""
) -> list[str]:
    """Format "mean ± spread" for a column of unknown scale, with the same digits in every cell."""
    number_format = number_format or common_format(means, spreads)
    has_spread = any(spread > 0 for spread in spreads)  # A number of weights has none.
    texts = []
    for mean, spread in zip(means, spreads, strict=True):
        text = number(mean, number_format) if np.isfinite(mean) else number_text(mean)
        if has_spread and np.isfinite(mean) and np.isfinite(spread):
            text += f" ± {number(spread, number_format)}"
        texts.append(text)
    return texts


def mean_std_text(mean: float, std: float, decimals: int | None = None) -> str:
    """Format "mean ± std" with equal decimals; by default the mean has three significant digits."""
    if not np.isfinite(mean):
        return number_text(mean)
    shown = number_text(mean) if decimals is None else number(mean, f".{decimals}f")
    is_constant = std == 0 and decimals is None  # such as a number of weights
    if is_constant or not np.isfinite(std):
        return shown
    if "e" in shown:  # The mean is in scientific notation.
        return f"{shown} ± {std:.0e}"
    shown_decimals = len(shown.partition(".")[2])
    return f"{shown} ± {number(std, f'.{shown_decimals}f')}"


def number_text(value: float) -> str:
    """Format a number with three significant digits, using an exponent only for extreme values."""
    if not np.isfinite(value):
        return "–" if np.isnan(value) else str(value)
    if value == 0:
        return "0"
    if not 1e-4 <= abs(value) < 1e6:
        return f"{value:.2e}"
    return number(value, three_digits(abs(value)))


def status_text(row: Mapping[Any, Any]) -> str:
    """Count a row's incomplete runs, as in "2 diverged, 1 failed". Each status has a column."""
    return ", ".join(f"{row[status]} {status}" for status in STATUSES if row.get(status))


def bytes_text(count: float) -> str:
    """Format a number of bytes for a table's cell."""
    if not np.isfinite(count):
        return "–"
    size, symbol = byte_unit(count)
    return f"{count / size:.{1 if size > 1 else 0}f} {symbol}"
