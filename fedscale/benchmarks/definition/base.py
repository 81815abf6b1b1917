"""`Benchmark`, an experiment without a method, and the settings that it fixes.

A setting's key has the form "slot.name", where the slot is the kind of a component, as in
"data.clients". A benchmark's baselines are methods whose tuned hyperparameters and results are
stored in a file beside it.
"""

from __future__ import annotations

import copy
import re
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, ClassVar

from fedscale.benchmarks.definition import paths
from fedscale.core.part import ConfigError, Part
from fedscale.store.experiments import defines_experiment
from fedscale.store.searches import baselines

NAME = r"^[a-z][a-z0-9-]{0,63}$"
TUNERS = ("tpe", "race")
_TRAINING_SETTINGS = {
    "local": """epochs steps batch_size random_crop random_flip decay lr_schedule warmup_rounds
        lr_step_rounds lr_step_factor drop_last""",
    "optimizer": "weight_decay",
    "regime": "name code mix_after train_rounds",
}
"""The settings of each slot that determine the training effort, separated by spaces."""
_REQUIRED = {
    "data": "data.name",
    "backbone": "backbone.name",
    "rounds": "rounds",
    "local": "local.lr",
}
"""What a benchmark must state: either the whole component (the key) or this setting (the value)."""
_RUN_KEYS = {"method", "seed", "scale", "algorithm", "algorithm.name"}
"""The settings that each run chooses for itself, and that a benchmark must not state."""


def is_condition(key: str) -> bool:
    """Return whether a benchmark fixes a setting: it fixes the experiment and the training effort.

    The other settings are a method's hyperparameters, such as `local.lr` and `server.lr`.
    """
    slot, _, name = key.rpartition(".")
    return defines_experiment(key) or name in _TRAINING_SETTINGS.get(slot, "").split()


class Benchmark:
    """An experiment without a method: data, partition, model, training budget and evaluation.

    Every method gets the same settings, and nothing from its own preset except its definition.

    Args:
        name: Lowercase letters, digits and hyphens. Results store it in the column `scale`.
        settings: Settings or components, as in `preset`. They must include the dataset, the model,
            `rounds` and `local.lr`. Hyperparameters such as `local.lr` are starting values.
        objective: The result column by which sweeps tune and compare, as in `Sweep`.
        about: A one-line description.
        source: The paper or code that the benchmark follows.
        differences: How the benchmark differs from its source.
        published: The source's results, by method.
        baselines: The methods that `fedscale benchmarks NAME --store` tunes and stores, as in
            `Sweep`. The first one should be the simplest.
        hyperparameters: Starting values that differ between methods, by method name.
        ranges: Search ranges that replace the methods' own, such as {"local.lr": "0.01..1:log"}.
            Ranges under a method's name apply only to it: {"fedbabu": {"local.lr": "0.1..5:log"}}.
        tuner: The protocol with which `--tune` searches on this benchmark, as in `Sweep`. The
            default is that of the stored baselines, or else the race.
        file: The file of stored baselines. By default it is NAME.baselines.jsonl, in the folder of
            the file that defines the benchmark.

    Raises:
        ConfigError: The name is invalid, a required setting is missing, or `hyperparameters` or
            `ranges` would change the experiment.

    Examples:
        >>> import fedscale as fs
        >>> settings = {"data.name": "fashion", "backbone.name": "mlp", "local.lr": 0.1}
        >>> ours = fs.Benchmark("ours", {**settings, "data.clients": 10, "rounds": 20})
        >>> config = fs.preset("scaffold", benchmark=ours)
        >>> config.scale, config.rounds, config.data.train_size
        ('ours', 20, 0)
    """

    _is_built_in: ClassVar[bool] = False
    _starts_tuned: bool
    """Whether methods start from the hyperparameters of the stored baselines."""

    def __init__(
        self,
        name: str,
        settings: Mapping[str, Any],
        *,
        objective: str = "",
        about: str = "",
        source: str = "",
        differences: str = "",
        published: Mapping[str, str | float] | None = None,
        baselines: Sequence[Any] = (),
        hyperparameters: Mapping[str, Mapping[str, Any]] | None = None,
        ranges: Mapping[str, Any] | None = None,
        tuner: str = "",
        file: str | Path | None = None,
    ) -> None:
        if not isinstance(name, str) or not re.fullmatch(NAME, name):
            raise ConfigError(
                f"benchmark={name!r:.70}: this name is invalid; use lowercase letters, digits and "
                "hyphens, starting with a letter"
            )
        self.name = name
        given_settings = dict(settings)
        self.objective = objective
        self.about = about
        self.source = source
        self.differences = " ".join(differences.split())
        self.published = dict(published or {})
        # The baselines may be a single method: its name, its class or an instance.
        is_single = isinstance(baselines, str | type | Part)
        given_baselines: tuple[Any, ...] = (baselines,) if is_single else tuple(baselines)
        self.hyperparameters = dict(hyperparameters or {})
        self.ranges = dict(ranges or {})
        self.tuner = tuner

        # Paths may be relative to the file that defines the benchmark. No argument names that file,
        # so it is taken from the stack frame that called this constructor.
        caller = sys._getframe(1).f_globals
        folder = Path(caller.get("__file__", "")).parent
        # The `locate` functions look for a path in the working folder first, and then in `folder`.
        # They return values that are not paths unchanged.
        path = paths.locate(str(file), folder) if file else folder / f"{name}.baselines.jsonl"
        self.file = Path(path).expanduser().absolute()
        self.settings = {
            key: paths.locate_setting(key, value, folder) for key, value in given_settings.items()
        }
        self.baselines: tuple[Any, ...] = tuple(
            paths.locate_code(method, folder) for method in given_baselines
        )
        self._starts_tuned = True
        self._check()

    def __repr__(self) -> str:
        return f"<Benchmark {self.name}>"

    def _check(self) -> None:
        if self.tuner not in ("", *TUNERS):
            raise ConfigError(
                f"benchmark={self.name}: the tuner {self.tuner!r:.40} is unknown; choose from "
                f"{', '.join(TUNERS)}"
            )
        for slot, key in _REQUIRED.items():
            if slot not in self.settings and key not in self.settings:
                raise ConfigError(
                    f"benchmark={self.name}: its settings lack {key}; a benchmark must state "
                    f"{', '.join(_REQUIRED.values())}"
                )
        if run_keys := self.settings.keys() & _RUN_KEYS:
            raise ConfigError(
                f"benchmark={self.name}: {next(iter(run_keys))} belongs to a run, not to the "
                "experiment that all methods share; remove it from the settings"
            )
        for key, values in self.hyperparameters.items():
            if not isinstance(values, Mapping):
                raise ConfigError(
                    f"benchmark={self.name}: hyperparameters has {key}={values!r:.40}, but its "
                    "keys are methods; write {'fedprox': {'local.mu': 0.1}}, for example, or put a "
                    "value for all methods in the settings"
                )
        self._check_tunable(self._shared_ranges)
        for method_values in (*self._method_ranges.values(), *self.hyperparameters.values()):
            self._check_tunable(method_values)

    def _check_tunable(self, values: Mapping[str, Any]) -> None:
        """Raise a ConfigError if search ranges or starting values would change the experiment."""
        for key in values:
            # A key without a dot is a whole component or a setting of the whole run.
            if is_condition(key) or "." not in key:
                raise ConfigError(
                    f"benchmark={self.name}: {key} must be the same for every method; put it in "
                    "the settings, not in ranges or hyperparameters"
                )

    @property
    def _shared_ranges(self) -> dict[str, Any]:
        """The search ranges that apply to all methods."""
        return {key: each for key, each in self.ranges.items() if not isinstance(each, Mapping)}

    @property
    def _method_ranges(self) -> dict[str, Mapping[str, Any]]:
        """The search ranges that replace the shared ones for one method, by method name."""
        return {name: each for name, each in self.ranges.items() if isinstance(each, Mapping)}

    def _stored(self, with_runs: bool = False) -> baselines.Baselines | None:
        """Return the stored baselines, or None if there are none."""
        return baselines.read(str(self.file.parent), self.file.name, with_runs)

    def _hyperparameters_of(self, method: str) -> dict[str, Any]:
        """Return a method's hyperparameters: the tuned ones if they are stored."""
        stored = self._stored() if self._starts_tuned else None
        tuned = stored.tuned(method) if stored else {}
        return {**self.hyperparameters.get(method, {}), **tuned}

    def _with_ranges(self, method: str, ranges: Mapping[str, str]) -> Benchmark:
        """Return a copy in which a method also searches `ranges`."""
        other = copy.copy(self)
        method_ranges = {**self._method_ranges.get(method, {}), **ranges}
        other.ranges = {**self.ranges, method: method_ranges}
        return other

    def _without_stored(self, tuned: Mapping[str, Mapping[str, Any]] | None = None) -> Benchmark:
        """Return a copy whose methods start from `tuned` instead of the stored hyperparameters."""
        other = copy.copy(self)
        other._starts_tuned = False
        other.hyperparameters = {**self.hyperparameters}
        for method, values in (tuned or {}).items():
            other.hyperparameters[method] = {**self.hyperparameters.get(method, {}), **values}
        return other


class BuiltInBenchmark(Benchmark):
    """A benchmark that comes with fedscale, and whose name no other benchmark may take."""

    _is_built_in = True
