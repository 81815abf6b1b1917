"""Decide which cells of a `fedscale.compare` table compete, and which of them is the baseline.

Usually the rows of a column compete. Datasets and sites never do, because the easiest one would
win. If the rows are sites and the columns are methods, the cells of each row compete.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from fedscale.config import ConfigError
from fedscale.config.matching import matches
from fedscale.core.folds import FOLD, FOLDS
from fedscale.report.compare.arrangement import Arrangement, Place, Position
from fedscale.report.compare.run import CLIENT, SPLIT
from fedscale.report.compare.titles import MEAN, STORED
from fedscale.store.experiments import defines_experiment

PROBLEM_KEYS = (CLIENT, SPLIT, "benchmark", "data.name", "data.test_client", FOLD, FOLDS)

Baseline = Mapping[str, object]
"""The values of the keys in which a cell's baseline differs from it, as in {"method": "fedavg"}."""


def row_keys(grid: Arrangement) -> list[str]:
    """Return the keys in which competing rows differ."""
    return [key for key in grid.row_keys if key not in PROBLEM_KEYS]


def column_keys(grid: Arrangement) -> list[str]:
    """Return the keys in which competing columns differ; most tables have none."""
    if row_keys(grid) and "method" not in grid.column_keys:
        return []
    keys = [key for key in grid.column_keys if key not in PROBLEM_KEYS]
    # As in the rows, the variants of an experiment compete if nothing else does.
    return [key for key in keys if not defines_experiment(key)] or keys


def ranked_keys(grid: Arrangement) -> list[str]:
    """Return the keys over which the best value is chosen."""
    if column_keys(grid) and all(map(defines_experiment, row_keys(grid))):
        return column_keys(grid)
    return row_keys(grid)


def groups(grid: Arrangement, places: Iterable[Place], keys: Sequence[str]) -> list[list[Place]]:
    """Group the cells that differ only in `keys`. A mean never competes with its parts."""
    grouped: dict[Position, list[Place]] = {}
    for place in places:
        settings = grid.settings_at(place).items()
        shared = tuple(value for key, value in settings if key not in keys or value is MEAN)
        grouped.setdefault(shared, []).append(place)
    return list(grouped.values())


def find_baseline(grid: Arrangement, versus: str) -> Baseline:
    """Return the row or column that `versus` names by its values, separated by commas."""
    candidates = [
        {key: grid.settings_at(place)[key] for key in keys}
        for keys in (ranked_keys(grid), grid.row_keys, column_keys(grid))
        for place in grid.cells
        if keys
    ]
    # The first pass prefers a method that the user trained to a stored one of the same name.
    for ignored_suffix in ("", STORED):
        for candidate in candidates:
            if _is_named(candidate, versus, ignored_suffix):
                return candidate
    choices = dict.fromkeys(",".join(map(str, _values(each, STORED))) for each in candidates)
    raise ConfigError(
        f"versus {versus}: the table has no such row; choose from {' or '.join([*choices][:20])}"
    )


def _values(candidate: Baseline, ignored_suffix: str) -> list[object]:
    return [
        value.removesuffix(ignored_suffix) if isinstance(value, str) else value
        for value in candidate.values()
        if value is not None
    ]


def _is_named(candidate: Baseline, name: str, ignored_suffix: str) -> bool:
    words = name.split(",")
    values = _values(candidate, ignored_suffix)
    is_equal = len(values) == len(words) and all(map(matches, values, words))
    return is_equal or values == [name]  # A label may contain commas.
