"""Warn about settings that some of a sweep's methods ignore, and refuse those that none uses."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import NoReturn

from fedscale._introspection.classes import subclasses
from fedscale.config import BASES, ConfigError, RunConfig
from fedscale.config._known_keys import known_keys
from fedscale.config._similarity import key_similarity
from fedscale.sweep._planning.script_axes import _example_points
from fedscale.sweep.request import Point, Request
from fedscale.sweep.spec import SweepSpec

_TYPO_SIMILARITY = 1.45
"""This lies between `algorithm.tua` and `algorithm.tau` (1.59), and `.alpha` and `.beta` (1.28)."""


class IgnoredKeys:
    """Builds the configurations of a sweep's `points`, and records which keys each one ignores."""

    def __init__(self, sweep: SweepSpec, request: Request, points: Sequence[Point]) -> None:
        self._sweep = sweep
        self._request = request
        self._points = points
        self._configs: list[RunConfig] = []
        self._ignoring = defaultdict[str, dict[int, RunConfig]](dict)
        """For each key, the configurations that ignore it, by the index of their point."""
        self._unused_keys: set[str] = set()
        """The accepted keys that have no effect in any run for which the user has set them."""

    def build(self, index: int) -> RunConfig:
        """Return the configuration of the point with this index."""
        keys: list[str] = []
        config = self._sweep.config(self._request, self._points[index], spare=keys)
        self._configs.append(config)
        for key in keys:
            self._ignoring[key][index] = config
        return config

    def check(self) -> None:
        """Raise ConfigError for a key that is misspelled, or that the user has set in vain."""
        for key, configs in sorted(self._ignoring.items()):
            values = self._values(key)
            ignoring = {index: configs[index] for index in values if index in configs}
            if not ignoring:  # The key is one of a method's own defaults.
                continue
            is_unused = len(ignoring) == len(values) or self._loses_axis_value(key, values)
            is_futile = is_unused and self._must_apply(key, num_receivers=len(values))
            if is_futile or not self._may_be_ignored(key):
                self._refuse(key, ignoring)
            if is_unused:
                self._unused_keys.add(key)

    def _values(self, key: str) -> dict[int, object]:
        """Return the value that the user has given `key` at each point, by the point's index."""
        request = replace(self._request, winners=None)
        changes = (self._sweep.changes(request, point) for point in self._points)
        return {index: settings[key] for index, settings in enumerate(changes) if key in settings}

    def _loses_axis_value(self, key: str, values: Mapping[int, object]) -> bool:
        """Return whether no run uses one of the values of an axis.

        Any run accepts a value such as the "none" of `server.name=none,adam`.
        """
        if key not in self._sweep.axes or self._request.search != "grid":
            return False
        used = {id(value) for index, value in values.items() if index not in self._ignoring[key]}
        return any(id(value) not in used for value in self._sweep.axes[key].values)

    def _must_apply(self, key: str, num_receivers: int) -> bool:
        """Return whether `key` is meant for this very sweep, unlike a key of shared cases."""
        if key in self._request.overrides or key in self._request._typed_axes:
            return True
        if self._request._is_selection:  # The script's other methods or cases may use the key.
            return False
        is_for_whole_sweep = key in self._sweep.overrides or key in self._sweep.axes
        return is_for_whole_sweep and num_receivers == len(self._points)

    def _may_be_ignored(self, key: str) -> bool:
        """Return whether `key` belongs to a component of this sweep, or to another's algorithm."""
        if any(_declares(run, key) for run in chain(self._configs, self._runs_of_script())):
            return True
        is_for_algorithm = key.startswith("algorithm.")
        return is_for_algorithm and not _is_mistyped_algorithm_key(key, self._configs)

    def _runs_of_script(self) -> Iterator[RunConfig]:
        """Yield runs with the components that the command line may have replaced or left out."""
        script = self._sweep._script
        if script is None:
            return
        request = replace(self._request, overrides={})
        examples = _example_points(script, request.scale)
        for point in chain(examples, script.reference_points(), self._points):
            with suppress(ConfigError):
                yield script.config(request, point, spare=[])

    def _refuse(self, key: str, configs: Mapping[int, RunConfig]) -> NoReturn:
        """Raise the error that a single run gets for `key`, which names the nearest keys."""
        by_component = {_component(config, key): index for index, config in configs.items()}
        index = max(by_component.values(), key=lambda index: (_fit(configs[index], key), index))
        point = self._points[index]
        value = self._sweep.changes(self._request, point)[key]
        # Without a list in which to collect the ignored keys, both calls raise the error. The first
        # cannot be about another key, and the second also finds conflicts between two overrides.
        configs[index].replace({key: value})
        self._sweep.config(self._request, point)
        raise ConfigError(f"{key}={value}: no run of this sweep uses this setting; remove it")

    def notes(self) -> list[str]:
        """Return a warning for each key that the user has set and that some points ignore."""
        notes = []
        keys = user_keys(self._sweep, self._request) | self._unused_keys
        for key in sorted(keys & self._ignoring.keys()):
            names = dict.fromkeys(_who_ignores(run, key) for run in self._ignoring[key].values())
            notes.append(f"{key} does not apply to {', '.join(names)} and is ignored there")
        return notes


def user_keys(sweep: SweepSpec, request: Request) -> set[str]:
    """Return the keys that were set on the command line, in the sweep's definition, or as axes."""
    return {*request.overrides, *sweep.overrides, *sweep.axes}


def _declares(run: RunConfig, key: str) -> bool:
    """Return whether a run has the component or setting `key`, even if that has no effect."""
    slot, _, name = key.partition(".")
    if slot not in BASES:  # Every run has the top-level settings.
        return True
    component = getattr(run, slot)
    return component is not None and name in ("", component.selector, *type(component).model_fields)


def _is_mistyped_algorithm_key(key: str, runs: Iterable[RunConfig]) -> bool:
    """Return whether no algorithm has the setting `key`, but a run has a similar one."""
    name = key.removeprefix("algorithm.")
    if any(name in algorithm.model_fields for algorithm in subclasses(BASES["algorithm"])):
        return False
    algorithms = {type(run.algorithm) for run in runs if run.algorithm is not None}
    names = {"name", *(name for algorithm in algorithms for name in algorithm.model_fields)}
    return any(key_similarity(key, f"algorithm.{other}") >= _TYPO_SIMILARITY for other in names)


def _component(config: RunConfig, key: str) -> type:
    """Return the class of the component to which `key` would belong."""
    return type(getattr(config, key.partition(".")[0]))


def _fit(config: RunConfig, key: str) -> float:
    """Return the similarity between an unknown `key` and the nearest setting of a run."""
    if key in known_keys(RunConfig):
        return 0.0
    return max(key_similarity(key, setting) for setting in config.flat())


def _who_ignores(config: RunConfig, key: str) -> str:
    """Return the name of the component or method that ignores the setting `key`, for messages."""
    # For the key "merge.epsilon", this is the aggregation rule, or None if the method has none.
    component = getattr(config, key.partition(".")[0])
    if not component:
        return config.method
    # The component may have the setting, while the rest of the run leaves it without an effect. For
    # example, `local.prompt_lr` has no effect in a method that trains no prompts.
    if key in config.ignored_settings:
        return config.method
    # The component does not have the setting. It is named by a text such as "merge.name=mean".
    return str(component.as_setting)
