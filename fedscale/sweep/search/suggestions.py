"""Sample, enumerate and compare the hyperparameter combinations of a search space."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import optuna
from optuna.distributions import FloatDistribution, IntDistribution

Point = dict[str, Any]
"""The hyperparameter values of one trial, by the keys of their settings."""


def suggest_value(
    trial: optuna.Trial, key: str, axis: optuna.distributions.BaseDistribution
) -> Any:
    """Ask an Optuna trial to sample the hyperparameter `key` from the distribution `axis`."""
    if isinstance(axis, optuna.distributions.CategoricalDistribution):
        return trial.suggest_categorical(key, axis.choices)
    if isinstance(axis, IntDistribution):
        return trial.suggest_int(key, axis.low, axis.high, log=axis.log)
    assert isinstance(axis, FloatDistribution)
    return trial.suggest_float(key, axis.low, axis.high, log=axis.log)


def combinations(
    space: Mapping[str, optuna.distributions.BaseDistribution],
    applies: Callable[[Point, str], bool],
    start: Point | None = None,
) -> Iterator[tuple[Point, bool]]:
    """Enumerate the combinations of a search space's integer and categorical hyperparameters.

    Yield (values, is_complete) pairs. `is_complete` is False if a continuous hyperparameter still
    has to be sampled.

    Args:
        space: The Optuna distribution of each hyperparameter.
        applies: Returns whether a hyperparameter is used, given the values chosen so far.
        start: Values that have already been chosen.
    """
    point = start or {}
    # The first hyperparameter that applies is enumerated here, and the others by recursion.
    for index, (key, axis) in enumerate(space.items()):
        if not applies(point, key):
            continue
        remaining_space = dict(list(space.items())[index + 1 :])
        # A continuous hyperparameter is left out, which makes every combination incomplete.
        if isinstance(axis, FloatDistribution):
            for combination, _ in combinations(remaining_space, applies, point):
                yield combination, False
            return
        for value in _values(axis):
            yield from combinations(remaining_space, applies, {**point, key: value})
        return
    yield point, True


def _values(axis: optuna.distributions.BaseDistribution) -> Sequence[Any]:
    if isinstance(axis, IntDistribution):
        return range(axis.low, axis.high + 1)
    assert isinstance(axis, optuna.distributions.CategoricalDistribution)
    return axis.choices


def points_equal(a: Any, b: Any) -> bool:
    """Return whether two sets of hyperparameter values are equal up to floating-point rounding."""
    if isinstance(a, dict):
        return a.keys() == b.keys() and all(points_equal(a[key], b[key]) for key in a)
    if isinstance(a, float) and isinstance(b, float):
        return math.isclose(a, b, rel_tol=1e-9)
    return bool(a == b)
