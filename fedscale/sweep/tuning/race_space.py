"""The coordinates in which a race searches the learning rate and the momentum.

Good values lie on a thin ridge along which lr / (1 − momentum) is constant. A race therefore
samples this effective rate, and 1 − momentum on a log scale. Here, `values` are a trial's
settings, and `coordinates` are what the sampler sees under the same keys.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property
from typing import Any

from fedscale.store.searches.tuning import Selection
from fedscale.sweep.axes import Axis, Space
from fedscale.sweep.tuning.default_ranges import untuned_value
from fedscale.sweep.tuning.tuning_space import TuningSpace

RATE = "local.lr"
_MOMENTA = ("optimizer.momentum", "server.momentum")


@dataclass(frozen=True)
class RaceSpace(TuningSpace):
    """A tuning space in which the range of `local.lr` bounds the effective rate."""

    open_rates: tuple[str, ...] = ()
    """The learning rates with a default range, which the race may leave."""

    def with_open_rates(self, keys: Iterable[str]) -> RaceSpace:
        """Return this space, given that the ranges of the learning rates `keys` are defaults."""
        # A rate that enters the effective rate needs no wider range of its own.
        keys = [key for key in keys if self.has_range(key) and key not in self._rate_factors]
        axes = dict(self.axes)
        if RATE in keys:  # Its default range surrounds the plain rate, not the effective one.
            gain = _gain(super().default_point(), self._rate_factors)
            axes[RATE] = replace(axes[RATE], low=axes[RATE].low * gain, high=axes[RATE].high * gain)
        return RaceSpace(self.bases, axes, tuple(key for key in keys if axes[key].log))

    def widened_to(self, trials: Sequence[Mapping[str, Any]]) -> RaceSpace:
        """Return the space in which the ranges of the `open_rates` contain the trials' values."""
        axes = dict(self.axes)
        for key in self.open_rates:
            for values in trials:
                rate = self._with_effective_rate(values)[key]
                axis = axes[key]
                if not math.isclose(rate, axis._clip(rate)):
                    axes[key] = replace(axis, low=min(axis.low, rate), high=max(axis.high, rate))
        return self if axes == self.axes else replace(self, axes=axes)

    def has_range(self, key: str) -> bool:
        """Return whether the setting `key` is tuned between two bounds."""
        return key in self.axes and self.axes[key].searched

    def contains(self, values: Mapping[str, Any]) -> bool:
        """Return whether `values` has this space's keys, and a listed value for each list."""
        if values.keys() != self.axes.keys():
            return False
        return all(axis.searched or values[key] in axis.choices for key, axis in self.axes.items())

    @cached_property
    def _momenta(self) -> list[str]:
        return [key for key in _MOMENTA if self.has_range(key) and self.axes[key].high < 1]

    @cached_property
    def _rate_factors(self) -> list[str]:
        """The tuned settings, besides the learning rate, that enter the effective rate."""
        if not self.has_range(RATE):
            return []
        return [key for key in _step_factors(self.base.flat()) if self.has_range(key)]

    @cached_property
    def sampled(self) -> Space:
        """The space of the coordinates."""
        axes = dict(self.axes)
        for key in self._momenta:
            axes[key] = Axis(low=1 - axes[key].high, high=1 - axes[key].low, log=True)
        if self._rate_factors and axes[RATE].low > 0:
            axes[RATE] = replace(axes[RATE], log=True)
        return Space(self.bases, axes)

    def to_coordinates(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Return the coordinates of a trial's values, within their bounds in spite of rounding."""
        coordinates = self._with_effective_rate(values)
        for key in self._momenta:
            coordinates[key] = 1 - values[key]
        return {key: self.sampled.axes[key]._clip(value) for key, value in coordinates.items()}

    def to_values(self, coordinates: Mapping[str, Any]) -> dict[str, Any]:
        """Return the settings for which the sampler's coordinates stand."""
        values = dict(coordinates)
        for key in self._momenta:
            values[key] = 1 - coordinates[key]
        if self._rate_factors:
            values[RATE] /= _gain(values, self._rate_factors)
        return values

    def _with_effective_rate(self, values: Mapping[str, Any]) -> dict[str, Any]:
        if not self._rate_factors:
            return dict(values)
        return {**values, RATE: values[RATE] * _gain(values, self._rate_factors)}

    def _with_rate(self, values: Mapping[str, Any], rate: float) -> dict[str, Any]:
        """Return `values` with the learning rate nearest to `rate` that its range allows."""
        if RATE in self.open_rates:
            return {**values, RATE: rate}
        gain = _gain(values, self._rate_factors)
        axis = self.axes[RATE]
        return {**values, RATE: min(max(rate, axis.low / gain), axis.high / gain)}

    def default_point(self) -> dict[str, Any]:
        """Return the untuned hyperparameter values, each clipped to its search range."""
        values = super().default_point()
        if not self._rate_factors:
            return values
        return self._with_rate(values, untuned_value(self.base, RATE))

    def nearest_to(self, baseline: Selection) -> dict[str, Any]:
        """Return the values of a baseline's winner, with this method's defaults for the others.

        The learning rate is converted, so that both methods have the same effective rate.
        """
        values = self.default_point()
        if self.has_range("local.mu"):  # FedProx becomes FedAvg as its proximal term vanishes.
            values["local.mu"] = self.axes["local.mu"].low
        for key, value in baseline.chosen.items():
            if key in self.axes and (self.has_range(key) or value in self.axes[key].choices):
                values[key] = value if key in self.open_rates else self.axes[key]._clip(value)
        if not self.has_range(RATE) or RATE not in baseline.chosen:
            return values
        settings = {**self.base.flat(), **values}
        rate = equivalent_rate(baseline.chosen[RATE], baseline.content, settings)
        return self._with_rate(values, rate)

    @property
    def ranges(self) -> dict[str, str]:
        """The search range of each hyperparameter, as text."""
        texts = super().ranges
        for key in self._momenta:
            texts[key] = f"{self.axes[key].text(search=True)} (log of 1 − momentum)"
        if self._rate_factors:
            scale = "log, " if self.sampled.axes[RATE].log else ""
            texts[RATE] = f"{self.axes[RATE].text(search=True)} ({scale}effective rate)"
        return texts

    def _position(self, key: str, point: Mapping[str, Any]) -> float:
        return super()._position(key, self._with_effective_rate(point))

    def _on_scale(self, key: str, value: float) -> float:
        if key in self._momenta:
            return -math.log(1 - value)
        return math.log(value) if self.sampled.axes[key].log else value


def equivalent_rate(rate: float, source: Mapping[str, Any], target: Mapping[str, Any]) -> float:
    """Convert a learning rate between two runs' settings, keeping the effective rate."""
    return rate * (_gain(source, _step_factors(source)) / _gain(target, _step_factors(target)))


def _step_factors(settings: Mapping[str, Any]) -> list[str]:
    """Return the keys of a run's settings that lengthen its steps as the learning rate does."""
    keys = ["optimizer.momentum"]
    if settings.get("server.name") == "sgd":  # Adaptive optimizers normalize the update instead.
        keys += ["server.lr", "server.momentum"]
    return [key for key in keys if key in settings]


def _gain(settings: Mapping[str, Any], keys: list[str]) -> float:
    """Return the factor by which the settings `keys` multiply the learning rate."""
    gain = 1.0
    for key in keys:
        if key not in _MOMENTA:
            gain *= settings[key]
        elif settings[key] < 1:
            gain /= 1 - settings[key]
    return gain
