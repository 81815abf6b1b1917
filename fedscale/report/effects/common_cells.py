"""Make the grids of several methods average over the same values of the other settings.

Each grid is complete, but a method that has diverged at one learning rate lacks that rate. Its mean
would then beat that of a method which has survived there with a poor score.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import combinations
from typing import Any

from fedscale.report.effects.grids import CompleteGrid, values_text
from fedscale.report.figures import legends

_Values = dict[str, set[Any]]
"""Some values of each setting."""


def with_common_cells(grids: Sequence[CompleteGrid]) -> list[CompleteGrid]:
    """Return the grids with the values over which each effect averages, and with notes on these."""
    averaged: dict[CompleteGrid, dict[frozenset[str], _Values]] = {grid: {} for grid in grids}
    notes: dict[CompleteGrid, list[str]] = {grid: [] for grid in grids}
    for keys in dict.fromkeys(keys for grid in grids for keys in _terms(grid)):
        key, *other_keys = keys
        rivals = [grid for grid in grids if grid.seeds and keys <= {*grid.settings}]
        groups = _comparable_groups(rivals, keys)
        for group in groups:
            for grid, values in _common_values(group, keys).items():
                averaged[grid][keys] = values
                if not other_keys:
                    notes[grid] += _omissions(grid, key, values)
        if not other_keys:
            for group in groups[1:]:
                for grid in group:
                    notes[grid].append(_incomparable(key, groups[0][0]))
    return [
        replace(grid, averaged=averaged[grid], omitted=[*grid.omitted, *notes[grid]])
        for grid in grids
    ]


def _terms(grid: CompleteGrid) -> Iterator[frozenset[str]]:
    """Yield the settings of each main effect and interaction."""
    for count in (1, 2):
        yield from map(frozenset, combinations(grid.settings, count))


def _comparable_groups(
    grids: Sequence[CompleteGrid], keys: frozenset[str]
) -> list[list[CompleteGrid]]:
    """Separate the methods that were given other values altogether, as Adam's rates may be."""
    groups: list[list[CompleteGrid]] = []
    for grid in sorted(grids, key=lambda grid: -len(grid.cells)):
        for group in groups:
            common = _intersection([member.swept for member in [*group, grid]], keys)
            if all(common.values()):
                group.append(grid)
                break
        else:
            groups.append([grid])
    return groups


def _common_values(
    group: Sequence[CompleteGrid], keys: frozenset[str]
) -> dict[CompleteGrid, _Values]:
    """Return each grid's values. A grid that would leave no common cell gets no values."""
    kept: list[CompleteGrid] = []
    for grid in group:
        if all(_intersection([*map(_usable, [*kept, grid])], keys).values()):
            kept.append(grid)
    common = _intersection([*map(_usable, kept)], keys)
    nothing: _Values = {key: set() for key in keys}
    return {grid: common if grid in kept else nothing for grid in group}


def _usable(grid: CompleteGrid) -> Mapping[str, Sequence[Any]]:
    return {**grid.swept, **grid.levels}


def _intersection(grids: Sequence[Mapping[str, Sequence[Any]]], keys: frozenset[str]) -> _Values:
    """Return the values of each setting besides `keys` that all grids with this setting have."""
    common: _Values = {}
    for levels in grids:
        for key in levels.keys() - keys:
            common[key] = common.get(key, {*levels[key]}).intersection(levels[key])
    return common


def _omissions(grid: CompleteGrid, key: str, common: _Values) -> list[str]:
    subject = f"The means at each {legends.name(key)}"
    if not all(common.values()):
        return [f"{subject} are left out, because the methods share no combination with a result."]
    omitted = []
    for other, levels in grid.levels.items():
        if values := [value for value in levels if value not in common.get(other, levels)]:
            omitted.append(values_text(other, values))
    if not omitted:
        return []
    return [
        f"{subject} omit {' and '.join(omitted)}, where another method or dataset has no result."
    ]


def _incomparable(key: str, other: CompleteGrid) -> str:
    return (
        f"The means at each {legends.name(key)} cover other values than those of {other.title}, "
        "and cannot be compared with them."
    )
