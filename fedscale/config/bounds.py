"""Accept a computed value that exceeds a setting's bound only by its rounding error."""

from __future__ import annotations

from pydantic.fields import FieldInfo

_TOLERANCE = 1e-14
"""Above the error that a few dozen additions leave in numbers near 1."""


def within_bounds(value: float, field: FieldInfo) -> float:
    """Return 1 for 1.0000000000000002 if the setting is at most 1, and any other value as it is."""
    for constraint in field.metadata:
        lowest = getattr(constraint, "ge", None)
        if lowest is not None and value < lowest and is_rounded(value, lowest):
            return float(lowest)
        highest = getattr(constraint, "le", None)
        if highest is not None and value > highest and is_rounded(value, highest):
            return float(highest)
    return value


def is_rounded(value: float, bound: float) -> bool:
    """Return whether `value` differs from `bound` by no more than a rounding error."""
    scale = abs(bound) or 1
    return abs(value - bound) <= _TOLERANCE * scale
