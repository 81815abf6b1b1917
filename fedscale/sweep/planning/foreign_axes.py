"""Read the search spaces of Ray Tune, Optuna and Weights & Biases as a sweep's axes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from fedscale.config import ConfigError

_LIBRARIES = ("ray.tune.", "optuna.", "hyperopt.", "scipy.stats.")
_LIST_KEYS = {"grid_search", "values", "value"}


class AxisFields(NamedTuple):
    """The arguments of an `Axis`."""

    values: tuple[object, ...] = ()
    low: float = 0.0
    high: float = 0.0
    log: bool = False


def is_list(space: Mapping[Any, object]) -> bool:
    """Return whether a dictionary of Tune or Weights & Biases lists the values of one axis."""
    keys = space.keys() - {"distribution", "probabilities"}
    return bool(keys) and keys <= _LIST_KEYS


def is_axis(space: Mapping[Any, object]) -> bool:
    """Return whether a dictionary describes one axis, as a list or as a distribution."""
    has_bounds = space.keys() >= {"min", "max"}
    return is_list(space) or has_bounds or "distribution" in space


def convert(space: object) -> AxisFields | None:
    """Return the axis for another library's search space, or None if `space` is not one.

    Raises:
        ConfigError: An `Axis` cannot represent the distribution.
    """
    if isinstance(space, Mapping):
        return _from_mapping(space)
    module = type(space).__module__
    if not module.startswith(_LIBRARIES):
        return None
    if module.startswith("ray.") and (fields := _from_tune(space)):
        return fields
    if module.startswith("optuna.") and (fields := _from_optuna(space)):
        return fields
    raise _unsupported(f"{module}.{type(space).__name__}")


def _unsupported(distribution: str) -> ConfigError:
    return ConfigError(
        f"grid: an axis cannot follow this distribution ({distribution}); use a list of values, or "
        "a uniform or logarithmic range such as fs.Axis(low=1e-4, high=0.1, log=True)"
    )


def _from_mapping(space: Mapping[object, Any]) -> AxisFields | None:
    """Read the result of `tune.grid_search`, or a parameter of Weights & Biases."""
    if not is_axis(space):
        return None
    keys = space.keys() - {"distribution"}
    if keys in ({"grid_search"}, {"values"}):
        values = space[keys.pop()]
        is_single = isinstance(values, str) or not isinstance(values, Iterable)
        return AxisFields((values,) if is_single else tuple(values))
    if keys == {"value"}:
        return AxisFields((space["value"],))
    distribution = space.get("distribution", "weighted" if "values" in keys else "uniform")
    if keys != {"min", "max"} or distribution not in (
        "uniform",
        "int_uniform",
        "log_uniform_values",
    ):
        raise _unsupported(distribution)
    return AxisFields(low=space["min"], high=space["max"], log=distribution.startswith("log"))


def _from_tune(space: object) -> AxisFields | None:
    from ray.tune.search import sample

    if isinstance(space, sample.Categorical):
        return AxisFields(tuple(space.categories))
    if not isinstance(space, sample.Float | sample.Integer):
        return None
    is_logarithmic = isinstance(space.sampler, sample.LogUniform)
    if not (is_logarithmic or isinstance(space.sampler, sample.Uniform)):
        return None
    # Tune's integer ranges exclude their upper bound.
    high = space.upper - 1 if isinstance(space, sample.Integer) else space.upper
    if space.lower == high:
        return AxisFields((high,))
    return AxisFields(low=space.lower, high=high, log=is_logarithmic)


def _from_optuna(space: object) -> AxisFields | None:
    from optuna import distributions

    if isinstance(space, distributions.CategoricalDistribution):
        return AxisFields(tuple(space.choices))
    if isinstance(space, distributions.FloatDistribution) and space.step is None:
        return AxisFields(low=space.low, high=space.high, log=space.log)
    if isinstance(space, distributions.IntDistribution) and space.step == 1:
        return AxisFields(low=space.low, high=space.high, log=space.log)
    return None
