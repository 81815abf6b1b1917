"""Find the Pareto front of points with two objectives."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence


def non_dominated[Key](points: Mapping[Key, Sequence[float]], modes: Sequence[str]) -> list[Key]:
    """Return the keys of the points that no other point dominates.

    A point dominates another if it is better in one objective and no worse in the other. `modes`
    has the "min" or "max" of each objective. All values must be finite.
    """
    first_sign, second_sign = (1 if mode == "min" else -1 for mode in modes)
    firsts = _merge_close([first_sign * first for first, _ in points.values()])
    seconds = _merge_close([second_sign * second for _, second in points.values()])
    costs = dict(zip(points, zip(firsts, seconds, strict=True), strict=True))
    front = set()
    lowest_second = math.inf
    for first, second in sorted(costs.values()):
        if second < lowest_second:
            front.add((first, second))
            lowest_second = second
    return [key for key, cost in costs.items() if cost in front]


def _merge_close(values: Sequence[float]) -> list[float]:
    """Make the values equal that differ only by rounding, as means of equal totals can."""
    merged = {}
    lowest_of_group = math.nan
    for value in sorted(values):
        if not math.isclose(value, lowest_of_group, rel_tol=1e-12, abs_tol=1e-15):
            lowest_of_group = value
        merged[value] = lowest_of_group
    return [merged[value] for value in values]
