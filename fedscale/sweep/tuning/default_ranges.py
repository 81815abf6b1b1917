"""Find the ranges in which `--tune` searches the hyperparameters that the user has left open.

Each tuned setting, such as `local.lr`, has an `Axis`. This is a range from `low` to `high` if
`axis.searched` is true, and otherwise a list of choices. The run's components declare these axes,
and a benchmark may replace them: `default_axes` starts from `_declared_axes` or `_benchmark_axes`,
and drops the settings that the user has fixed or that have no effect in the run.

A slot is the role of a component in a run, and is the part of a setting's key before the dot.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from fedscale.benchmarks.definition.base import Benchmark, is_condition
from fedscale.config import BASES, ConfigError, RunConfig, check_key
from fedscale.config.slots import call_config_hook
from fedscale.config.unread_settings import unread_settings
from fedscale.core.part import Part
from fedscale.sweep.axes import (
    Axis,
    Space,
    has_setting,
    parse_axis,
    replace_if_used,
    setting_value,
)

_MOMENTUM = "optimizer.momentum"
_LEARNING_RATES = ("local.lr", "local.prompt_lr", "server.lr", "merge.lr")
"""The settings whose built-in ranges are only a guess around their default value."""


def default_axes(
    base: RunConfig, overrides: Mapping[str, Any], benchmark: Benchmark | None
) -> dict[str, Axis]:
    """Return the default ranges of the settings that the user's `overrides` leave open."""
    fixed_keys = {*overrides, *base.ignored_settings, *unread_settings(base)}
    # An override can be a whole component (`Part`). It fixes the settings that were passed to it.
    for component in overrides.values():
        if isinstance(component, Part):
            fixed_keys |= {f"{component.slot}.{name}" for name in component.model_fields_set}
    # If the user has overridden a slot and the run has no component in it, the user has switched
    # that component off. A range must not switch it on again.
    overridden_slots = {key.partition(".")[0] for key in overrides}
    removed_slots = overridden_slots - {component.slot for component in base.parts}

    candidates = _benchmark_axes(base, benchmark) if benchmark else _declared_axes(base)
    axes = {}
    for key, axis in candidates:
        if key in fixed_keys or key.partition(".")[0] in removed_slots:
            continue
        axes[key] = axis
    return axes


def default_rates(run: RunConfig, benchmark: Benchmark | None) -> list[str]:
    """Return the learning rates whose range neither a custom class nor the benchmark states."""
    stated: set[str] = set()
    if benchmark:
        stated.update(benchmark._shared_ranges, benchmark._method_ranges.get(run.method, {}))
    for component in run.parts:
        classes = type(component).__mro__
        built_in: Any = next(cls for cls in classes if cls.__module__.startswith("fedscale."))
        declared = built_in.search_space
        inherited = declared(component, run) if callable(declared) else declared
        for name, own_range in _declared_ranges(component, run).items():
            if not isinstance(own_range, str) or own_range != inherited.get(name):
                stated.add(_full_key(component, name))
    return [key for key in _LEARNING_RATES if key not in stated]


def _full_key(component: Part, name: str) -> str:
    """Return the key of a name in `search_space`, which is dotted for another component."""
    return name if "." in name else f"{component.slot}.{name}"


def _declared_axes(run: RunConfig) -> Iterator[tuple[str, Axis]]:
    """Yield the default tuning ranges from the `search_space` of each of a run's components.

    Each range is widened, where possible, to include the value that `run` currently uses.
    """
    for component in run.parts:
        for name, declared_range in _declared_ranges(component, run).items():
            key = _full_key(component, name)
            is_setting_of_other = "." in name and untuned_value(run, key) is not None
            if not is_setting_of_other:
                _check_own_setting(component, name)
            axis = _as_axis(key, declared_range)
            untuned = untuned_value(run, key)
            # Tuning a setting of another component may add that component to the run. If this is
            # invalid even with the untuned value, the run cannot have it, and the range is skipped.
            if is_setting_of_other and not _accepts_value(run, key, untuned):
                continue
            yield key, _widen(axis, run, key, untuned)


def _declared_ranges(component: Part, run: RunConfig) -> Mapping[str, Any]:
    """Return a component's `search_space`, which is either a dict or a method that returns one."""
    declared = component.search_space
    # `call_config_hook` calls the method, and turns an exception in custom code into a ConfigError.
    ranges = call_config_hook(declared, run) if callable(declared) else declared
    if not isinstance(ranges, Mapping):
        raise ConfigError(
            f"{component.as_setting}: search_space() must return a dict that maps each setting "
            f"to its tuning range, such as {{'lr': '0.001..1:log'}}"
        )
    return ranges


def _check_own_setting(component: Part, name: str) -> None:
    """Raise ConfigError if a component declares a range for a setting that it does not have."""
    if name not in type(component).model_fields:
        raise ConfigError(
            f"{component.as_setting}: search_space() returned a tuning range for {name!r}, "
            "which is not a setting of this component; choose from "
            f"{', '.join(type(component).model_fields)}"
        )


def _as_axis(key: str, declared_range: Any) -> Axis:
    """Return the checked axis of a declared range: text such as "0.1..1:log", or any values."""
    # `parse_axis` returns None if the text is a single value.
    parsed = parse_axis(key, declared_range) if isinstance(declared_range, str) else None
    axis = parsed or Axis.of(declared_range)
    axis.check(key, search=True)
    return axis


def _accepts_value(run: RunConfig, key: str, value: Any) -> bool:
    """Return whether a run stays valid when a search sets `key` to `value`."""
    space = Space(bases={run.method: run}, axes={key: Axis((value,))})
    return not space.error({key: value})


def _widen(axis: Axis, run: RunConfig, key: str, untuned: Any) -> Axis:
    """Return the axis of the setting `key`, extended to its `untuned` value if possible."""
    if not axis.searched:
        # Assigning a choice and reading it back converts it to the setting's type, such as "10" to
        # 10. The list then starts with `untuned` and has no duplicates.
        choices = [
            setting_value(replace_if_used(run, {key: choice}), key) for choice in axis.values
        ]
        return Axis(tuple(dict.fromkeys((untuned, *choices))))
    # A logarithmic range can include only positive numbers.
    if type(untuned) in (int, float) and (untuned > 0 or not axis.log):
        return replace(axis, low=min(axis.low, untuned), high=max(axis.high, untuned))
    return axis


def _benchmark_axes(run: RunConfig, benchmark: Benchmark) -> Iterator[tuple[str, Axis]]:
    """Yield the default tuning ranges on a benchmark.

    These are the components' ranges, overridden by the benchmark's ranges for all methods, and then
    by its ranges for the run's method.
    """
    # A condition is a setting that all methods on a benchmark must share, so none may tune it.
    axes = {key: axis for key, axis in _declared_axes(run) if not is_condition(key)}
    shared_ranges = benchmark._shared_ranges  # a new dict, which may be modified
    if _MOMENTUM in shared_ranges and not _admits_momentum(run):
        del shared_ranges[_MOMENTUM]
    ranges = {**shared_ranges, **benchmark._method_ranges.get(run.method, {})}
    for key, declared_range in ranges.items():
        check_key(key, declared_range)  # raises an error if the key is unknown
        if key in axes or has_setting(run, key):
            axes[key] = _as_axis(key, declared_range)
    yield from axes.items()


def _admits_momentum(run: RunConfig) -> bool:
    """Return whether a method's update rule allows its clients' optimizer to have momentum."""
    try:
        run.replace({_MOMENTUM: 0.5})
    except ConfigError:
        return False
    return True


def untuned_value(run: RunConfig, key: str) -> Any:
    """Return the value that the setting `key` has in effect, even if `run` lacks its component."""
    slot, _, name = key.partition(".")
    value = setting_value(run, key)
    component = getattr(run, slot, None)
    # If the slot is empty, the default comes from `BASES[slot]`, the base class of its components.
    if component is None and slot in BASES and name in BASES[slot].model_fields:
        return BASES[slot].model_fields[name].default
    if value == 0 and _has_computed_default(component, name):
        return getattr(component, f"default_{name}")
    return value


def _has_computed_default(component: Part | None, name: str) -> bool:
    """Return whether 0 in the setting `name` stands for a value that the component computes.

    The component then has a property named `default_<name>`. For example, a compressor with
    `gamma=0` uses the value of its property `default_gamma`.
    """
    return isinstance(getattr(type(component), f"default_{name}", None), property)
