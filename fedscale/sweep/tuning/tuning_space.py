"""The hyperparameters that `--tune` searches for one method at one grid point.

Each tuned setting, such as `local.lr`, has an `Axis`. This is a range from `low` to `high` if
`axis.searched` is true, and otherwise a list of choices. A point maps the settings to the values of
one trial.

`TuningSpace.around` combines the default ranges, which come from the run's components or from a
benchmark, with the user's own.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from fedscale.benchmarks.definition.base import Benchmark
from fedscale.config import ConfigError, RunConfig
from fedscale.sweep.axes import Axis, has_setting, is_tunable, setting_value
from fedscale.sweep.tuning import edges
from fedscale.sweep.tuning.default_ranges import default_axes, untuned_value
from fedscale.sweep.tuning.equal_training import EqualTrainingSpace

EDGE = 0.1
"""A continuous value within this fraction of either end of its range is at the edge."""


class TuningSpace(EqualTrainingSpace):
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
        axes = default_axes(base, overrides, benchmark)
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
            value = untuned_value(self.base, key)
            point[key] = axis._clip(value)
        return point

    def run(self, point: Mapping[str, Any], seed: int | None = None) -> RunConfig:
        """Return the run configuration with the hyperparameter values in `point`.

        In semi-decentralized methods, `rounds` counts cycles of `regime.tau_a` training steps. If
        `tau_a` is tuned, `rounds` is adjusted so that no trial trains longer than the untuned run.
        """
        # A trial with the untuned values must have the run ID of the untuned run. Assigning those
        # values could change the ID, for example by adding a component, so nothing is assigned.
        is_untuned = all(value == untuned_value(self.base, key) for key, value in point.items())
        return super().run({} if is_untuned else point, seed)

    def _keys_rising_at_edge(
        self, winner: int, trials: Sequence[tuple[Mapping[str, Any], float]]
    ) -> list[str]:
        """Return the keys at which trial `winner` is near a bound towards which merits rise."""
        keys = []
        winning_point, _ = trials[winner]
        for key, end in self._near_ends(winning_point):
            axis = self.axes[key]
            width = self._on_scale(key, axis.high) - self._on_scale(key, axis.low)
            seen = [
                edges.Trial(abs(self._position(key, point) - end) / width, merit)
                for point, merit in trials
            ]
            if edges.rises_towards_end(seen[winner], seen):
                keys.append(key)
        return keys

    def _near_ends(self, point: Mapping[str, Any]) -> Iterator[tuple[str, float]]:
        """Yield each hyperparameter that is near a bound in `point`, with the bound's position.

        A wider range might give a better result for these. A bound is ignored if values beyond it
        would be invalid.
        """
        for key in point:
            axis = self.axes[key]
            if not axis.searched:
                continue
            is_integer = self._is_integer(key)
            low = self._on_scale(key, axis.low)
            high = self._on_scale(key, axis.high)
            position = self._position(key, point)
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
                yield key, low
            if high - position <= margin and self._is_valid(key, above):
                yield key, high

    def _position(self, key: str, point: Mapping[str, Any]) -> float:
        """Return where a trial lies on the scale of the setting `key`."""
        return self._on_scale(key, point[key])

    def _on_scale(self, key: str, value: float) -> float:
        """Return a value on the scale on which its setting is sampled uniformly."""
        return math.log(value) if self.axes[key].log else value

    def _is_valid(self, key: str, value: float) -> bool:
        """Return whether the base configuration stays valid when `key` is set to `value`."""
        return not self.error({key: value})  # `error` returns the reason if it does not.


def _with_lora_component(run: RunConfig) -> RunConfig:
    """Return an equivalent run that has a `lora` component, so that `lora.*` ranges apply to it.

    A run can use LoRA without this component, which is created only when a `lora.*` setting is
    assigned. This function therefore assigns `lora.alpha` the value that is already in effect.
    """
    # If alpha is unset or 0, LoRA uses alpha = rank.
    alpha = setting_value(run, "lora.alpha") or setting_value(run, "backbone.rank")
    return run.replace({"lora.alpha": alpha})


def _check_ranges(space: TuningSpace) -> None:
    """Raise ConfigError if a setting must not be tuned, or if its range has an invalid value."""
    # Building Optuna's distributions fails if an integer setting has fractional bounds.
    space.distributions()
    for key, axis in space.axes.items():
        if not is_tunable(key):
            raise ConfigError(
                f"{key}={axis.text(search=True)}: settings of the data, task or metric cannot "
                "be tuned, because they change the problem being solved; give one value, or a "
                "comma-separated list of values to compare"
            )
        # Building a configuration validates it, so one is built for each bound or choice.
        values = (axis.low, axis.high) if axis.searched else axis.choices
        for value in values:
            space.run({key: value})
