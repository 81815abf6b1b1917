"""The hyperparameters that `--tune` searches for one method at one grid point.

Each tuned setting, such as `local.lr`, has an `Axis`. This is a range from `low` to `high` if
`axis.searched` is true, and otherwise a list of choices. A point maps the settings to the values of
one trial.

The default ranges come from the run's components (`_declared_axes`) or from a benchmark
(`_benchmark_axes`). `_default_axes` drops the settings that the user has fixed, and
`TuningSpace.around` adds the user's own ranges.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import Any

from fedscale.benchmarks._base import Benchmark, is_condition
from fedscale.config import BASES, ConfigError, RunConfig, check_key
from fedscale.config.slots import call_config_hook
from fedscale.part import Part
from fedscale.sweep.axes import Axis, Space, has_setting, parse_axis, setting_value

EDGE = 0.1
"""A continuous value within this fraction of either end of its range is at the edge."""
_EXPERIMENT_SLOTS = ("data", "task", "metric")
"""The slots of the components that define the problem, which tuning must not change.

A slot is the role of a component in a run, and is the part of a setting's key before the dot.
"""
_MOMENTUM = "optimizer.momentum"


class TuningSpace(Space):
    """The hyperparameter ranges that `--tune` searches for one run configuration."""

    @staticmethod
    def around(
        base: RunConfig,
        overrides: Mapping[str, Any],
        ranges: Mapping[str, Axis],
        benchmark: Benchmark | None = None,
    ) -> TuningSpace:
        """Build the hyperparameter search space for the run configuration `base`.

        Each component, such as the optimizer, declares default ranges; the user can override them.

        Args:
            base: The untuned configuration.
            overrides: The settings and components that the user chose; they are not tuned.
            ranges: The user's ranges, which take priority.
            benchmark: The benchmark, whose ranges replace the components' own.

        Raises:
            ConfigError: A range is malformed or contains an invalid value.
        """
        axes = _default_axes(base, overrides, benchmark)
        uses_lora = "lora" in base.backbone.offers  # `offers` lists a component's capabilities.
        if uses_lora and any(key.startswith("lora.") for key in ranges):
            base = _with_lora_component(base)
        for key, axis in ranges.items():
            # The user's ranges are shared by all methods, so those that this one lacks are skipped.
            if key in axes or has_setting(base, key):
                axes[key] = axis
        # The base class `Space` can search several methods, so it takes a configuration for each.
        space = TuningSpace(bases={base.method: base}, axes=axes)
        _check_ranges(space)
        return space

    @property
    def base(self) -> RunConfig:
        """The run configuration before any tuned hyperparameter values are applied."""
        return next(iter(self.bases.values()))  # A tuning space has only one method.

    @property
    def ranges(self) -> dict[str, str]:
        """The search range of each hyperparameter, as text."""
        texts = {}
        for key, axis in self.axes.items():
            text = axis.text(search=True)
            texts[key] = f"{text} (log)" if axis.log else text
        return texts

    def default_point(self) -> dict[str, Any]:
        """Return the untuned hyperparameter values, each clipped to its search range."""
        point = {}
        for key, axis in self.axes.items():
            value = _untuned_value(self.base, key)
            point[key] = min(max(value, axis.low), axis.high) if axis.searched else value
        return point

    def run(self, point: Mapping[str, Any], seed: int | None = None) -> RunConfig:
        """Return the run configuration with the hyperparameter values in `point`.

        In semi-decentralized methods, `rounds` counts cycles of `regime.tau_a` training steps. If
        `tau_a` is tuned, `rounds` is adjusted so that no trial trains longer than the untuned run.
        """
        # A trial with the untuned values must have the run ID of the untuned run. Assigning those
        # values could change the ID, for example by adding a component, so nothing is assigned.
        is_untuned = all(value == _untuned_value(self.base, key) for key, value in point.items())
        run = super().run({} if is_untuned else point, seed)
        # `regime.cycles` says whether the run's communication protocol trains in cycles.
        tunes_cycle_length = "regime.tau_a" in point and run.regime.cycles
        if not tunes_cycle_length:
            return run
        budget = run.rounds * setting_value(self.base, "regime.tau_a")  # in training steps
        length = point["regime.tau_a"]
        if length > budget:
            raise ConfigError(
                f"regime.tau_a={length}: this number of training steps per cycle exceeds the "
                f"budget of {budget} steps for the whole run; narrow the search range of "
                "regime.tau_a or increase rounds"
            )
        return run.replace({"rounds": budget // length})

    def keys_at_edge(self, point: Mapping[str, Any]) -> list[str]:
        """Return the hyperparameters whose value in `point` is near a bound of the search range.

        A wider range might give a better result for these. A bound is ignored if values beyond it
        would be invalid.
        """
        keys = []
        for key, value in point.items():
            axis = self.axes[key]
            if not axis.searched:
                continue
            is_integer = self._is_integer(key)
            low = _on_scale(axis, axis.low)
            high = _on_scale(axis, axis.high)
            position = _on_scale(axis, value)
            # `below` and `above` are the nearest values outside the range.
            if is_integer:
                margin = 0.0  # An integer is at the edge only if it equals a bound.
                below = axis.low - 1
                above = axis.high + 1
            else:
                margin = EDGE * (high - low)
                below = math.nextafter(axis.low, -math.inf)
                above = math.nextafter(axis.high, math.inf)
            if position - low <= margin and self._is_valid(key, below):
                keys.append(key)
            if high - position <= margin and self._is_valid(key, above):
                keys.append(key)
        return keys

    def _is_valid(self, key: str, value: float) -> bool:
        """Return whether the base configuration stays valid when `key` is set to `value`."""
        return not self.error({key: value})  # `error` returns the reason if it does not.


def _check_ranges(space: TuningSpace) -> None:
    """Raise ConfigError if a setting must not be tuned, or if its range has an invalid value."""
    # Building Optuna's distributions fails if an integer setting has fractional bounds.
    space.distributions()
    for key, axis in space.axes.items():
        if key.partition(".")[0] in _EXPERIMENT_SLOTS:
            raise ConfigError(
                f"{key}={axis.text(search=True)}: settings of the data, task or metric cannot "
                "be tuned, because they change the problem being solved; give one value, or a "
                "comma-separated list of values to compare"
            )
        # Building a configuration validates it, so one is built for each bound or choice.
        values = (axis.low, axis.high) if axis.searched else axis.choices
        for value in values:
            space.run({key: value})


def _with_lora_component(run: RunConfig) -> RunConfig:
    """Return an equivalent run that has a `lora` component, so that `lora.*` ranges apply to it.

    A run can use LoRA without this component, which is created only when a `lora.*` setting is
    assigned. This function therefore assigns `lora.alpha` the value that is already in effect.
    """
    # If alpha is unset or 0, LoRA uses alpha = rank.
    alpha = setting_value(run, "lora.alpha") or setting_value(run, "backbone.rank")
    return run.replace({"lora.alpha": alpha})


def _replace_if_used(run: RunConfig, changes: Mapping[str, Any]) -> RunConfig:
    """Return a validated copy of `run` with `changes`, ignoring the settings that it lacks."""
    ignored: list[str] = []  # Given a list, `replace` collects them instead of raising an error.
    return run.replace(changes, ignored)


def _on_scale(axis: Axis, value: float) -> float:
    """Return a value on the scale on which `axis` is sampled uniformly."""
    return math.log(value) if axis.log else value


def _default_axes(
    base: RunConfig, overrides: Mapping[str, Any], benchmark: Benchmark | None
) -> dict[str, Axis]:
    """Return the default ranges of the settings that the user's `overrides` leave open."""
    # `ignored_settings` has the keys of the settings that have no effect in this run.
    fixed = {*overrides, *base.ignored_settings}
    # An override can be a whole component (`Part`). It fixes the settings that were passed to it.
    for part in overrides.values():
        if isinstance(part, Part):
            fixed |= {f"{part.slot}.{name}" for name in part.model_fields_set}
    # If the user has overridden a slot and the run has no component in it, the user has switched
    # that component off. A range must not switch it on again.
    overridden_slots = {key.partition(".")[0] for key in overrides}
    removed_slots = overridden_slots - {part.slot for part in base.parts}

    candidates = _benchmark_axes(base, benchmark) if benchmark else _declared_axes(base)
    axes = {}
    for key, axis in candidates:
        if key in fixed or key.partition(".")[0] in removed_slots:
            continue
        if not _is_set_by_alias(base, overrides, key, axis):
            axes[key] = axis
    return axes


def _untuned_value(run: RunConfig, key: str) -> Any:
    """Return the value that the setting `key` has in effect, even if `run` lacks its component."""
    slot, _, name = key.partition(".")
    value = setting_value(run, key)
    part = getattr(run, slot, None)
    # If the slot is empty, the default comes from `BASES[slot]`, the base class of its components.
    if part is None and slot in BASES and name in BASES[slot].model_fields:
        return BASES[slot].model_fields[name].default
    if value == 0 and _has_computed_default(part, name):
        return getattr(part, f"default_{name}")
    return value


def _has_computed_default(part: Part | None, name: str) -> bool:
    """Return whether 0 in the setting `name` stands for a value that the component computes.

    The component then has a property named `default_<name>`. For example, a compressor with
    `gamma=0` uses the value of its property `default_gamma`.
    """
    return isinstance(getattr(type(part), f"default_{name}", None), property)


def _is_set_by_alias(run: RunConfig, overrides: Mapping[str, Any], key: str, axis: Axis) -> bool:
    """Return whether the user has set the hyperparameter `key` under a deprecated name, an alias.

    For example, `local.rho=0.05` sets `optimizer.rho`, which must then not be tuned.
    """
    # `flat` returns the run's settings by their current keys, so any other key may be an alias.
    current_keys = run.flat()
    possible_aliases = {
        name: value for name, value in overrides.items() if "." in name and name not in current_keys
    }
    if not possible_aliases or not axis.searched:
        return False

    # Applying an override translates its alias, which reveals the setting that it stands for.
    def value_after_aliases(start: float) -> Any:
        """Set `key` to `start`, apply the possible aliases, and return the value of `key`."""
        at_start = _replace_if_used(run, {key: start})
        return setting_value(_replace_if_used(at_start, possible_aliases), key)

    # In the example, `optimizer.rho` ends up as 0.05 from either bound. A setting that no alias
    # overwrites keeps its starting value, so its two results differ.
    return bool(value_after_aliases(axis.low) == value_after_aliases(axis.high))


def _as_axis(key: str, values: Any) -> Axis:
    """Return the checked axis of a declared range: text such as "0.1..1:log", or any values."""
    # `parse_axis` returns None if the text is a single value.
    parsed = parse_axis(key, values) if isinstance(values, str) else None
    axis = parsed or Axis.of(values)
    axis.check(key, search=True)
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
    for key, values in ranges.items():
        check_key(key, values)  # raises an error if the key is unknown
        if key in axes or has_setting(run, key):
            axes[key] = _as_axis(key, values)
    yield from axes.items()


def _admits_momentum(run: RunConfig) -> bool:
    """Return whether a method's update rule allows its clients' optimizer to have momentum."""
    try:
        run.replace({_MOMENTUM: 0.5})
    except ConfigError:
        return False
    return True


def _declared_axes(run: RunConfig) -> Iterator[tuple[str, Axis]]:
    """Yield the default tuning ranges from the `search_space` of each of a run's components.

    Each range is widened, where possible, to include the value that `run` currently uses.
    """
    for part in run.parts:
        for name, values in _declared_ranges(part, run).items():
            # A plain name, such as "lr", is a setting of the component itself. A dotted name, such
            # as "optimizer.momentum", refers to a setting of another component.
            key = name if "." in name else f"{part.slot}.{name}"
            is_setting_of_other = "." in name and _untuned_value(run, key) is not None
            if not is_setting_of_other:
                _check_own_setting(part, name)
            axis = _as_axis(key, values)
            value = _untuned_value(run, key)
            # Tuning a setting of another component may add that component to the run. If this is
            # invalid even with the untuned value, the run cannot have it, and the range is skipped.
            if is_setting_of_other and not _accepts_value(run, key, value):
                continue
            yield key, _widen(axis, run, key, value)


def _check_own_setting(part: Part, name: str) -> None:
    """Raise ConfigError if a component declares a range for a setting that it does not have."""
    if name not in type(part).model_fields:
        raise ConfigError(
            f"{part.as_setting}: search_space() returned a tuning range for {name!r}, "
            "which is not a setting of this component; choose from "
            f"{', '.join(type(part).model_fields)}"
        )


def _declared_ranges(part: Part, run: RunConfig) -> Mapping[str, Any]:
    """Return a component's `search_space`, which is either a dict or a method that returns one."""
    declared = part.search_space
    # `call_config_hook` calls the method, and turns an exception in custom code into a ConfigError.
    ranges = call_config_hook(declared, run) if callable(declared) else declared
    if not isinstance(ranges, Mapping):
        raise ConfigError(
            f"{part.as_setting}: search_space() must return a dict that maps each setting to "
            f"its tuning range, such as {{'lr': '0.001..1:log'}}"
        )
    return ranges


def _widen(axis: Axis, run: RunConfig, key: str, value: Any) -> Axis:
    """Return the axis of the setting `key`, extended to include `value` if that is possible."""
    if not axis.searched:
        # Assigning a choice and reading it back converts it to the setting's type, such as "10" to
        # 10. The list then starts with `value` and has no duplicates.
        choices = [
            setting_value(_replace_if_used(run, {key: choice}), key) for choice in axis.values
        ]
        return Axis(tuple(dict.fromkeys((value, *choices))))
    # A logarithmic range can include only positive numbers.
    if type(value) in (int, float) and (value > 0 or not axis.log):
        return replace(axis, low=min(axis.low, value), high=max(axis.high, value))
    return axis


def _accepts_value(run: RunConfig, key: str, value: Any) -> bool:
    """Return whether a run stays valid when a search sets `key` to `value`."""
    space = Space(bases={run.method: run}, axes={key: Axis((value,))})
    return not space.error({key: value})
