"""Find the Pareto front of points with two objectives."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TypeVar

Key = TypeVar("Key")


def non_dominated(points: Mapping[Key, Sequence[float]], modes: Sequence[str]) -> list[Key]:
    """Return the keys of the points that no other point dominates.

    A point dominates another if it is better in one objective and no worse in the other. `modes`
    has the "min" or "max" of each objective. All values must be finite.
    """
    first_sign, second_sign = (1 if mode == "min" else -1 for mode in modes)
    costs = {
        key: (first_sign * first, second_sign * second) for key, (first, second) in points.items()
    }
    front = set()
    lowest_second = math.inf
    for first, second in sorted(costs.values()):
        if second < lowest_second:
            front.add((first, second))
            lowest_second = second
    return [key for key, cost in costs.items() if cost in front]
