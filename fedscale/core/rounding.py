"""Recognize the numbers of computed grids, such as 0.30000000000000004 from `np.arange`.

Runs store them as they are, because their IDs depend on every digit.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from typing import Any

import numpy as np

PRINTED_DIGITS = 4
"""The significant digits with which tables print a setting."""
_RELIABLE_DIGITS = 12


def cleaned(value: Any) -> Any:
    """Return a float without the rounding error of its computation, and anything else as it is."""
    if not isinstance(value, float):
        return value
    with np.errstate(over="ignore"):
        single = np.float32(value)
    return float(str(single) if float(single) == value else f"{value:.{_RELIABLE_DIGITS}g}")


def meant(wanted: Any, stored: Collection[float]) -> list[float]:
    """Return the stored numbers that equal `wanted` or, if none does, that are printed as it."""
    if equal := [value for value in stored if cleaned(value) == cleaned(wanted)]:
        return equal
    digits = range(PRINTED_DIGITS, _RELIABLE_DIGITS)  # pandas and papers print more than tables.
    computed = [value for value in stored if cleaned(value) != value]
    return [value for value in computed if wanted in (float(f"{value:.{n}g}") for n in digits)]


def respellings(values: Iterable[Any]) -> dict[float, float]:
    """Map each float to the shortest one of `values` that differs from it only by rounding."""
    floats = {value for value in values if isinstance(value, float)}
    longest_first = sorted(floats, key=lambda value: (-len(str(value)), value))
    shortest = {cleaned(value): value for value in longest_first}
    pairs = {value: shortest[cleaned(value)] for value in floats if value == value}  # not NaN
    return {value: short for value, short in pairs.items() if short != value}
