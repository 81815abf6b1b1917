"""Warn about settings that some of a sweep's methods ignore, and refuse those that none uses."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace

from fedscale._builtin import subclasses
from fedscale.config import BASES, ConfigError, RunConfig
from fedscale.config._known_keys import known_keys
from fedscale.config._similarity import key_similarity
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
        self._ignoring = defaultdict[str, dict[int, RunConfig]](dict)
        """For each key, the configurations that ignore it, by the index of their point."""
        self._foreign_keys: list[str] = []
        """The keys that may belong to a custom component of another sweep with the same cases."""

    def build(self, index: int) -> RunConfig:
        """Return the configuration of the point with this index."""
        keys: list[str] = []
        config = self._sweep.config(self._request, self._points[index], spare=keys)
        for key in keys:
            self._ignoring[key][index] = config
        return config

    def check(self) -> None:
        """Raise ConfigError for a key that is misspelled, or that the user has set in vain."""
        sweep = self._sweep
        request = self._request
        must_apply = {*request.overrides, *request._typed_axes}
        may_apply_nowhere = request._is_selection  # The other methods or cases may use the key.
        for key, configs in sorted(self._ignoring.items()):
            receivers = self._receivers(key)
            if not receivers or not receivers <= configs.keys():
                continue
            is_declared = key in sweep.overrides or key in sweep.axes
            is_ignored_by_all = len(configs) == len(self._points)
            is_futile = is_declared and is_ignored_by_all and not may_apply_nowhere
            if key in must_apply or is_futile or self._is_misspelled(key):
                self._refuse(key, {index: configs[index] for index in sorted(receivers)})

    def _receivers(self, key: str) -> set[int]:
        """Return the indices of the points for which the user has set `key`."""
        request = replace(self._request, winners=None)
        return {
            index
            for index, point in enumerate(self._points)
            if key in self._sweep.changes(request, point)
        }

    def _is_misspelled(self, key: str) -> bool:
        """Return whether a key that all points ignore is not even a setting of some component."""
        if key in BASES or key in known_keys(RunConfig) or self._request._is_selection:
            return False
        # The command may have replaced the custom component to which the key belongs.
        as_defined = replace(self._request, overrides={})
        for index in self._receivers(key):
            ignored: list[str] = []
            with suppress(ConfigError):
                self._sweep.config(as_defined, self._points[index], spare=ignored)
                if key not in ignored:
                    return False
        if not _resembles_setting(key, self._ignoring[key].values()):
            self._foreign_keys.append(key)
            return False
        return True

    def _refuse(self, key: str, configs: Mapping[int, RunConfig]) -> None:
        """Raise the error that a single run gets for `key`, which names the nearest keys."""
        by_component = {_component(config, key): index for index, config in configs.items()}
        index = max(by_component.values(), key=lambda index: (_fit(configs[index], key), index))
        point = self._points[index]
        value = self._sweep.changes(self._request, point)[key]
        # Without a list in which to collect the ignored keys, both calls raise the error. The first
        # cannot be about another key, and the second also finds conflicts between two overrides.
        configs[index].replace({key: value})
        self._sweep.config(self._request, point)

    def notes(self) -> list[str]:
        """Return a warning for each key that the user has set and that some points ignore."""
        notes = [
            f"warning: {key} is no setting of any run in this sweep, and is ignored"
            for key in self._foreign_keys
        ]
        for key in sorted(user_keys(self._sweep, self._request) & self._ignoring.keys()):
            names = dict.fromkeys(_who_ignores(run, key) for run in self._ignoring[key].values())
            notes.append(f"{key} does not apply to {', '.join(names)} and is ignored there")
        return notes


def user_keys(sweep: SweepSpec, request: Request) -> set[str]:
    """Return the keys that were set on the command line, in the sweep's definition, or as axes."""
    return {*request.overrides, *sweep.overrides, *sweep.axes}


def _resembles_setting(key: str, runs: Iterable[RunConfig]) -> bool:
    """Return whether an unknown key seems to be a mistyped setting, and not a custom one."""
    slot, _, name = key.partition(".")
    if any(name in component.model_fields for component in subclasses(BASES[slot])):
        return False
    settings = {*known_keys(RunConfig), *(setting for run in runs for setting in run.flat())}
    # Algorithms often give their own settings the names of others, such as `alpha`.
    if slot != "algorithm" and any(setting.endswith(f".{name}") for setting in settings):
        return True
    siblings = (setting for setting in settings if setting.startswith(f"{slot}."))
    return any(key_similarity(key, sibling) >= _TYPO_SIMILARITY for sibling in siblings)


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
