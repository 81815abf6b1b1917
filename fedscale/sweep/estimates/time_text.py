"""Format an estimated duration in round numbers."""

from __future__ import annotations

import math

_TIME_UNITS = ((86400, "days"), (3600, "hours"), (60, "minutes"))
"""The seconds in each larger unit, and its name."""


def format_range(low: float, high: float) -> str:
    """Format a range of seconds in a suitable unit, such as "3 to 5 minutes"."""
    unit_seconds, unit = _time_unit(high)
    # The bounds are rounded up, unless they exceed a whole number by at most a quarter. For
    # example, 3.2 minutes become 3, and 3.3 minutes become 4.
    first = max(1, math.ceil(low / unit_seconds - 0.25))
    last = max(1, math.ceil(high / unit_seconds - 0.25))
    if last == 1:
        unit = unit.removesuffix("s")
    if first == last:
        return f"about {last} {unit}"
    return f"{first} to {last} {unit}"


def _time_unit(seconds: float) -> tuple[int, str]:
    """Return the length and name of the largest unit in which `seconds` is at least 1.5."""
    for unit_seconds, unit in _TIME_UNITS:
        if seconds >= 1.5 * unit_seconds:
            return unit_seconds, unit
    return 1, "seconds"
