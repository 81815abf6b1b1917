"""Refuse or report the values of a sweep that its runs do not get.

A run loses a value if a later source replaces it (see `sources`), or if the run has no use for it.
Only three kinds of loss are refused:

1. No known component has the key.
2. The key was given for this very sweep, but none of its runs can use it.
3. A row would state a case, a method or a value with which it did not train.

Every other loss gets a note.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import chain
from typing import Any, NamedTuple, NoReturn

from fedscale.config import BASES, ConfigError, RunConfig
from fedscale.config.known_keys import known_keys
from fedscale.config.matching import matches
from fedscale.config.secret_settings import secrets_note
from fedscale.config.similarity import key_similarity
from fedscale.config.unread_settings import unread_settings
from fedscale.core.credentials import without_credentials
from fedscale.core.introspection.classes import subclasses
from fedscale.core.keys import selector_key
from fedscale.core.part import Part
from fedscale.sweep.axes import label, slot_of
from fedscale.sweep.planning.comparability import published_component
from fedscale.sweep.planning.request import Point, Request
from fedscale.sweep.planning.script_axes import example_points
from fedscale.sweep.planning.sources import (
    Entry,
    Replacement,
    Source,
    is_typed,
    may_be_left_over,
    name_source,
    resolve,
)
from fedscale.sweep.planning.spec import SweepSpec

_TYPO_SIMILARITY = 1.45
"""This lies between `algorithm.tua` and `algorithm.tau` (1.59), and `.alpha` and `.beta` (1.28)."""
_DEFAULT_SOURCES = (Source.FIXED, Source.SCALE)
"""These sources hold defaults, so it needs no note if a later source sets the same key."""


class _Ignored(NamedTuple):
    """An override for which the run `config` of `point` has no use."""

    entry: Entry
    point: Point
    config: RunConfig


class SettingsCheck:
    """Builds the configurations of a sweep's points, and judges the values that they lose."""

    def __init__(self, sweep: SweepSpec, request: Request) -> None:
        self._sweep = sweep
        self._request = request
        self._configs: list[RunConfig] = []
        self._ignored = defaultdict[str, list[_Ignored]](list)
        self._num_uses = Counter[str]()
        self._used_grid_values: set[tuple[str, int]] = set()
        """Each is a key with the `id` of its value, which need not be hashable."""
        self._unread = defaultdict[str, list[tuple[Entry, Part]]](list)
        """The overrides that a custom component accepts, but never reads."""
        self._replaced_keys: set[str] = set()
        self._replacement_notes: list[str] = []

    def build(self, point: Point) -> RunConfig:
        """Return the configuration of `point`. Raise ConfigError if its label would be false."""
        entries, replacements = resolve(self._sweep, self._request, point)
        for replacement in replacements:
            self._check_replacement(replacement)
        if "seed" in entries:
            self._check_seed(entries["seed"])

        ignored_keys: list[str] = []
        config = self._sweep.config(self._request, point, spare=ignored_keys)
        self._configs.append(config)
        self._check_method(point, config, entries)
        # A method's own defaults and the winners of `--from` are not judged.
        overrides = self._sweep.changes(replace(self._request, winners=None), point)
        unread = unread_settings(config)
        for key, value in overrides.items():
            entry = entries.get(key) or Entry(key, value, Source.SCRIPT)
            if key in ignored_keys:
                self._ignored[key].append(_Ignored(entry, point, config))
                continue
            if key in unread:
                self._unread[key].append((entry, unread[key]))
            self._num_uses[key] += 1
            if entry.source is Source.GRID:
                self._used_grid_values.add((key, id(value)))
        return config

    def check(self) -> None:
        """Raise ConfigError for an ignored key that must not be passed over."""
        for key, ignored in sorted(self._ignored.items()):
            if not self._is_known(key):
                self._refuse(ignored)
            if not self._must_apply(key):
                continue
            if not self._num_uses[key]:
                self._refuse(ignored)
            if mislabelled := list(filter(self._shows_untrained_value, ignored)):
                self._refuse(mislabelled)
        for key, unread in sorted(self._unread.items()):
            is_in_vain = is_typed(self._request, key) and len(unread) == self._num_uses[key]
            for entry, component in unread:
                if is_in_vain or entry.source is Source.GRID or self._defines_case(entry):
                    name = type(component).__name__
                    raise ConfigError(
                        f"{entry.text}: {name} inherits this setting but never reads it; use "
                        f"self.{key.partition('.')[2]} in {name}, or remove the setting"
                    )

    def notes(self) -> list[str]:
        """Return a note for each key that some runs ignore, and for each replaced value."""
        notes = []
        for key, ignored in sorted(self._ignored.items()):
            names = dict.fromkeys(_who_ignores(loss.config, key) for loss in ignored)
            notes.append(f"{key} does not apply to {', '.join(names)} and is ignored there")
        if secrets := secrets_note(self._configs):
            notes.append(secrets)
        return [*notes, *dict.fromkeys(map(without_credentials, self._replacement_notes))]

    # Values that another one replaces

    def _check_replacement(self, replacement: Replacement) -> None:
        key, earlier, later = replacement
        value = earlier.stated[key]
        if key in later.stated and _are_equal(value, later.stated[key]):
            return
        self._replaced_keys.add(key)
        is_main_value = key == next(iter(earlier.stated)) or earlier.key == later.key
        if later.source is Source.GRID and is_main_value and self._defines_case(earlier):
            raise ConfigError(
                f"{earlier.text}: {earlier.origin} sets what the grid varies as {later.key}; "
                "remove the setting from the cases or from the grid"
            )
        is_default = earlier.source in _DEFAULT_SOURCES and later.key not in BASES
        if not (is_default or later.source in (Source.COMMAND, earlier.source)):
            subject = later.key if later.source is Source.GRID else later.text
            self._replacement_notes.append(
                f"{subject} from {later.origin} replaces {key}={label(value)} from {earlier.origin}"
            )

    def _check_seed(self, entry: Entry) -> None:
        if all(_are_equal(seed, entry.value) for seed in self._request.seeds):
            return
        if self._defines_case(entry):
            raise ConfigError(
                f"{entry.text}: a sweep trains every case with the same seeds; remove this "
                "setting, and pass them as Sweep(seeds=(0, 1))"
            )
        self._replacement_notes.append(
            f"warning: every run has the sweep's seeds, so {entry.text} from {entry.origin} is "
            "ignored"
        )

    def _defines_case(self, entry: Entry) -> bool:
        """Return whether a case's name may stand for `entry`, which not all cases share."""
        if entry.source is not Source.CASE:
            return False
        script = self._sweep._script or self._sweep  # The command may have selected one case.
        cases = script.cases_at(self._request.scale).values()
        is_shared = all(_are_equal(case.get(entry.key), entry.value) for case in cases)
        return len(cases) == 1 or not is_shared

    def _check_method(self, point: Point, config: RunConfig, entries: Mapping[str, Entry]) -> None:
        """Check a run that lacks its method's own local update or aggregation rule."""
        for slot in ("local", "merge"):
            own = published_component(point.method, slot)
            trained = getattr(config, slot)
            entry = entries.get(selector_key(slot)) or entries.get(slot)
            if own is None or trained is None or entry is None or type(trained) is type(own):
                continue
            # A dictionary without a name, such as local={"lr": 0.1}, selects the default class.
            is_accident = selector_key(slot) not in entry.stated and bool(entry.stated)
            if is_accident and entry.value.keys() <= type(own).model_fields.keys():
                cause = (
                    f"{entry.text}: a dictionary is a whole component, which replaces "
                    f"{point.method}'s {own.as_setting}; write {entry.stated} instead, or add the "
                    "component's name"
                )
                if entry.source not in (Source.GRID, Source.SCRIPT):
                    raise ConfigError(cause)
                self._replacement_notes.append(f"warning: {cause}")
            elif point.label and entry.source in (*_DEFAULT_SOURCES, Source.COMMAND):
                self._replacement_notes.append(
                    f"warning: {entry.text} from {entry.origin} also replaces {own.as_setting} in "
                    f"the reference {point.label!r}; set {entry.key} in the reference to keep it"
                )

    # Keys that a run ignores

    def _is_known(self, key: str) -> bool:
        """Return whether a built-in component, a loaded class or the script has the setting."""
        slot, _, name = key.partition(".")
        if not name or key in known_keys(RunConfig):
            return True
        if any(name in component.model_fields for component in subclasses(BASES[slot])):
            return True
        components = (getattr(run, slot) for run in self._runs_of_script())
        if any(name in type(component).model_fields for component in components if component):
            return True
        # Another sweep with the same cases may load the algorithm that has this setting.
        return slot == "algorithm" and not _resembles_setting(key, self._configs)

    def _runs_of_script(self) -> Iterator[RunConfig]:
        """Yield runs with the custom components that the command may have replaced or left out."""
        script = self._sweep._script
        if script is None:
            return
        request = replace(self._request, overrides={})
        examples = example_points(script, request.scale)
        for point in chain(examples, script.reference_points()):
            with suppress(ConfigError):
                yield script.config(request, point, spare=[])

    def _must_apply(self, key: str) -> bool:
        """Return whether `key` is meant for the very runs that this command plans.

        The keys of a case or a scale, and most of a reference, may be meant for another sweep.
        """
        if key == "data.test_size" and self._request.search != "grid":
            return False  # A search holds out validation data by default.
        if is_typed(self._request, key):
            return True
        is_replaced = selector_key(slot_of(key)) in self._replaced_keys
        if is_replaced or may_be_left_over(self._sweep, self._request, key):
            return False
        if any(map(_defines_reference, self._ignored[key])):
            return True
        reaches_all_points = len(self._ignored[key]) + self._num_uses[key] == len(self._configs)
        return reaches_all_points and (key in self._sweep.overrides or key in self._sweep.axes)

    def _shows_untrained_value(self, ignored: _Ignored) -> bool:
        """Return whether no run trains with a value of the grid, although a row would show it."""
        entry, _, config = ignored
        if entry.source is not Source.GRID or self._request.search != "grid":
            return False
        is_trained = (entry.key, id(entry.value)) in self._used_grid_values
        return not is_trained and _are_equal(config.flat().get(entry.key), entry.value)

    def _refuse(self, ignored: Sequence[_Ignored]) -> NoReturn:
        """Raise the error that a single run gets for the key, which names the nearest keys."""
        key = ignored[0].entry.key
        by_component = {type(getattr(loss.config, slot_of(key))): loss for loss in ignored}
        candidates = reversed(by_component.values())
        entry, point, config = max(candidates, key=lambda loss: _fit(loss.config, key))
        # Without a list in which to collect the ignored keys, both calls raise the error. The first
        # cannot be about another key, and the second also finds conflicts between two overrides.
        try:
            config.replace({key: entry.value})
        except ConfigError as error:
            name_source(error, [entry])
            raise
        self._sweep.config(self._request, point)
        raise ConfigError(f"{entry.text}: no run of this sweep uses this setting; remove it")


def _defines_reference(ignored: _Ignored) -> bool:
    """Return whether a reference has a setting of another local update or kind of prompts.

    An example is `references={"FedProx": ("fedavg", {"local.mu": 0.1})}`, which would train FedAvg.
    """
    entry, _, config = ignored
    slot = slot_of(entry.key)
    if entry.source is not Source.REFERENCE or slot not in ("local", "prompts"):
        return False
    return getattr(config, slot) is not None and entry.key not in config.flat()


def _are_equal(first: Any, second: Any) -> bool:
    """Return whether two values are the same, although one may be the text of a command."""
    first, second = label(first), label(second)
    return bool(first == second) or matches(first, second) or matches(second, first)


def _resembles_setting(key: str, runs: Iterable[RunConfig]) -> bool:
    """Return whether an algorithm of the `runs` has a setting that `key` seems to misspell."""
    algorithms = {type(run.algorithm) for run in runs if run.algorithm is not None}
    names = {"name", *(name for algorithm in algorithms for name in algorithm.model_fields)}
    return any(key_similarity(key, f"algorithm.{other}") >= _TYPO_SIMILARITY for other in names)


def _fit(config: RunConfig, key: str) -> float:
    """Return the similarity between an unknown `key` and the nearest setting of a run."""
    if key in known_keys(RunConfig):
        return 0.0
    return max(key_similarity(key, setting) for setting in config.flat())


def _who_ignores(config: RunConfig, key: str) -> str:
    """Return the name of the component or method that ignores the setting `key`, for messages."""
    # For the key "merge.epsilon", this is the aggregation rule, or None if the method has none.
    component = getattr(config, slot_of(key))
    if not component:
        return config.method
    # The component may have the setting, while the rest of the run leaves it without an effect. For
    # example, `local.prompt_lr` has no effect in a method that trains no prompts.
    if key in config.ignored_settings:
        return config.method
    # The component does not have the setting. It is named by a text such as "merge.name=mean".
    return str(component.as_setting)
