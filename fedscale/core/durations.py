"""Format durations for messages and tables."""

from __future__ import annotations

import math

MINUTE = 60
HOUR = 60 * MINUTE
DAY = 24 * HOUR
_UNITS = ((DAY, "day"), (HOUR, "hour"), (MINUTE, "minute"))


def format_duration(seconds: float, decimals: int = 0) -> str:
    """Format a number of seconds in a suitable unit, such as "19 hours"."""
    unit_seconds, unit = _unit_for(seconds)
    return _with_unit(f"{seconds / unit_seconds:,.{decimals}f}", unit)


def format_range(low: float, high: float) -> str:
    """Format a range of seconds in a suitable unit, such as "3 to 5 minutes"."""
    unit_seconds, unit = _unit_for(high)
    # The bounds are rounded up, unless they exceed a whole number by at most a quarter. For
    # example, 3.2 minutes become 3, and 3.3 minutes become 4.
    first = max(1, math.ceil(low / unit_seconds - 0.25))
    last = max(1, math.ceil(high / unit_seconds - 0.25))
    start = "about" if first == last else f"{first} to"
    return f"{start} {_with_unit(str(last), unit)}"


def format_clock(seconds: float) -> str:
    """Format a running clock in minutes and seconds, such as "1:05"."""
    minutes, remaining_seconds = divmod(int(seconds), MINUTE)
    return f"{minutes}:{remaining_seconds:02d}"


def _unit_for(seconds: float) -> tuple[int, str]:
    """Return the length and name of the largest unit in which `seconds` is at least 1.5."""
    for unit_seconds, unit in _UNITS:
        if seconds >= 1.5 * unit_seconds:
            return unit_seconds, unit
    return 1, "second"


def _with_unit(number: str, unit: str) -> str:
    return f"{number} {unit}" if number == "1" else f"{number} {unit}s"
