"""`--from`: start a sweep, such as an ablation, from the winners of a tuned sweep.

A winner is the best configuration that `--tune` found for a method at one condition, that is, one
point of the grid. Its `Selection` names the method and the condition, and holds the tuned values in
`chosen`. A preset is a method's default configuration.

A configuration has one component (`Part`) in each slot, such as "merge", and `BASES` maps the slots
to their base classes. A slot's selector key, such as `merge.name`, chooses its class. A reference
is a baseline that a sweep lists under a label of its own.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from fedscale.config import BASES, ConfigError, RunConfig, scales
from fedscale.config._benchmarks import names as benchmark_names
from fedscale.config._custom_methods import custom_method
from fedscale.config._matching import matches
from fedscale.config.settings import choices
from fedscale.part import CORRECTION_PREFIX, Part
from fedscale.records import files, reading, tuning
from fedscale.records._nested import leaves
from fedscale.records.keys import LAYOUT_KEYS, OPTIONAL_SLOTS, selector_key

_NOT_INHERITED = ("method", "seed", *LAYOUT_KEYS)
"""The settings that the new sweep chooses itself."""
_COMPUTED = (".code", "sha256", "task.measures", "data.amounts", "data.masks")
"""The endings of stored keys that follow from other settings, and are no overrides."""
_LISTED_CONDITIONS = 8
"""An error message names at most this many tuned conditions, so that it stays short."""


@dataclass(frozen=True)
class Winner:
    """The configuration that tuning selected for one method at one grid point."""

    selection: tuning.Selection
    settings: Mapping[str, Any]
    """All of its settings, by dotted key."""


@dataclass(frozen=True)
class Winners:
    """The current winners of the tuned sweep in `folder`."""

    folder: str
    winners: Sequence[Winner]
    objective: str = ""
    """The sweep's objective, such as "loss:min"; "" stands for the task's score."""

    @staticmethod
    def load(folder: str | os.PathLike[str]) -> Winners:
        """Read a sweep's winners. Raise ConfigError if it is not a finished, tuned sweep."""
        from fedscale.report import _objective
        from fedscale.report._selections import selections_by_run_id

        folder = os.fspath(folder)
        try:
            runs = reading.load(folder, "runs")
            selections = tuning.read(folder)
        except files.StoreError as error:
            raise ConfigError(f"--from {files.display_path(folder)}: {error}") from None
        by_run_id = selections_by_run_id(selections, runs)
        # A selection is not hashable. Its runs differ only in their seeds, so any of them will do.
        configs = {
            id(by_run_id[run_id]): config
            for run_id, config in zip(runs["run_id"], runs["config"], strict=True)
            if run_id in by_run_id
        }
        if not selections or len(configs) < len(selections):
            raise ConfigError(
                f"--from {files.display_path(folder)}: this is not a finished sweep with --tune, "
                "so it has no winners; give the folder of one, such as results/main"
            )
        winners = []
        for selection in selections:
            config = json.loads(configs[id(selection)])
            winners.append(Winner(selection, settings=dict(leaves(config))))
        return Winners(folder, winners, objective=_objective.read(folder))

    @property
    def name(self) -> str:
        """The tuned sweep's name, without the query of a URI."""
        return os.path.basename(os.path.abspath(self.folder.partition("?")[0]))

    @property
    def option(self) -> str:
        """The option as the user would type it, for messages."""
        return f"--from {files.display_path(self.folder)}"

    def scale(self, requested: str) -> str:
        """Return the winners' scale or benchmark, given the one in the user's options."""
        stored = str(self.winners[0].settings["scale"])
        if requested not in ("offline", stored):  # "offline" is the default, and so no request.
            raise ConfigError(
                f"{self.option}: it was tuned on {stored}, not on {requested}; remove --scale or "
                "--benchmark, and change single settings instead"
            )
        if stored not in (requested, *scales(), *benchmark_names()):
            raise ConfigError(
                f"{self.option}: results do not store the code of its benchmark {stored}; pass it "
                "again as --benchmark FILE.py:NAME"
            )
        return stored

    def describe(self, names: Collection[str]) -> tuple[str, ...]:
        """Return a line with the tuned values of each winner of the methods `names`."""
        lines = []
        for winner in self.winners:
            selection = winner.selection
            if selection.name not in names:
                continue
            values = " ".join(f"{key}={value}" for key, value in selection.chosen.items())
            title = ", ".join(filter(None, [selection.name, selection.condition]))
            lines.append(f"{self.option}: {title} has {values or 'no tuned value'}")
        return tuple(lines)

    def inherited(
        self,
        method: Any,
        label: str,
        changes: Mapping[str, Any],
        swept: Collection[str],
        build: Callable[[], RunConfig],
    ) -> dict[str, Any]:
        """Return the overrides that turn a method's preset into its winner.

        Args:
            method: The argument of `preset`. A subclass of a tuned algorithm gets its winner.
            label: The name of a reference, or "".
            changes: The user's overrides, which select a grid point and are applied afterwards.
            swept: The keys of the grid. If `changes` lacks one, any of its values will do.
            build: Returns the method's preset without overrides.

        Raises:
            ConfigError: No winner or several match, or a custom component is missing.
        """
        given = {**_own_overrides(method), **changes}
        classes = _classes(method)
        winner = self._winner_at(self.candidates(method, label), changes, swept)
        defaults = _preset_settings(winner, build)
        inherited = _differences(winner, defaults, changes)
        self._omit_components(inherited, winner, given, defaults)

        # `classes` starts with the method's own class, which may be a subclass of the tuned one.
        if tuned_class := classes.get(winner.settings["method"]):
            own_class = next(iter(classes.values()))
            for field, info in tuned_class.model_fields.items():
                if own_class.model_fields[field].default != info.default:
                    inherited.pop(f"algorithm.{field}", None)  # The subclass ablates this setting.
        return inherited

    def _omit_components(
        self,
        inherited: dict[str, Any],
        winner: Winner,
        given: Mapping[str, Any],
        defaults: Mapping[str, Any],
    ) -> None:
        """Remove from `inherited` the components that the user has `given`, and the custom ones.

        The stored name of a custom component must not load code. Raise ConfigError unless the user
        or the preset, whose settings are `defaults`, supplies that component.
        """
        for slot, base in BASES.items():
            key = selector_key(slot)
            part = given.get(slot)
            if slot == "data" and part is not None and not isinstance(part, Part):
                inherited.pop("data.name", None)  # The user has passed the samples themselves.
            elif part is not None or key in given:  # The user has chosen this component.
                inherited.pop(key, None)
                if isinstance(part, Part):
                    for field in part.model_fields_set:
                        inherited.pop(f"{slot}.{field}", None)
            elif key in inherited and _is_custom(base, winner.settings):
                if inherited[key] != defaults.get(key):
                    raise ConfigError(
                        f"{self.option}: results do not store the code of {key}={inherited[key]}; "
                        f"pass it again as {key}=FILE.py:NAME"
                    )
                del inherited[key]  # The benchmark supplies this component.

    def candidates(self, method: Any, label: str) -> list[Winner]:
        """Return the winners of the reference `label`, else of `method` or its nearest parent.

        There is one for each tuned condition. Raise ConfigError if there is none.
        """
        names = list(_classes(method)) or [method]  # A built-in method is given by its name.
        if label:
            names.insert(0, label)
        by_name: dict[str, list[Winner]] = {}
        for winner in self.winners:
            by_name.setdefault(winner.selection.name, []).append(winner)
        for name in names:
            if name in by_name:
                return by_name[name]
        raise ConfigError(
            f"{self.option}: {names[0]} was not tuned there; use {', '.join(by_name)}, or a "
            "subclass of a custom method"
        )

    def _winner_at(
        self, candidates: Sequence[Winner], changes: Mapping[str, Any], swept: Collection[str]
    ) -> Winner:
        """Return the one of a method's winners that was tuned at the point `changes`."""
        grid_keys = _grid_keys(candidates)
        given = _as_settings(changes)
        matching = []
        for winner in candidates:
            compared_keys = grid_keys & set(given) & set(winner.settings)
            if all(matches(winner.settings[key], given[key]) for key in compared_keys):
                matching.append(winner)

        # If the new sweep varies a key of the tuned grid, but `changes` has no value for it yet,
        # the winner at any of its values will do.
        # A swept key may be a slot, such as "merge", which is stored as "merge.name".
        unset_keys = [key for key in swept if key not in changes]
        any_will_do = any({key, selector_key(key)} & grid_keys for key in unset_keys)
        if len(matching) == 1 or (matching and any_will_do):
            return matching[0]
        listed = candidates[:_LISTED_CONDITIONS]
        conditions = "; ".join(winner.selection.condition for winner in listed)
        raise ConfigError(
            f"{self.option}: {candidates[0].selection.name} has a separate winner for each of "
            f"{conditions}; choose among these values, one or several, as settings of this sweep"
        )


def _grid_keys(winners: Sequence[Winner]) -> set[str]:
    """Return the settings in which a method's winners differ, other than the tuned ones."""
    tuned = {key for winner in winners for key in winner.selection.chosen}
    untuned = {key for winner in winners for key in winner.settings} - tuned
    return {key for key in untuned if len({winner.settings.get(key) for winner in winners}) > 1}


def _as_settings(changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the overrides together with the name and the set fields of each component object."""
    parts = {slot: part for slot, part in changes.items() if isinstance(part, Part)}
    settings: dict[str, Any] = {
        selector_key(slot): part.display_name for slot, part in parts.items()
    }
    for slot, part in parts.items():
        for field in part.model_fields_set:
            settings[f"{slot}.{field}"] = getattr(part, field)
    return {**settings, **changes}


def _preset_settings(winner: Winner, build: Callable[[], RunConfig]) -> Mapping[str, Any]:
    """Return the settings of the preset that `build` returns, or {} if it cannot be built."""
    # On a benchmark, the stored entry "overridden" lists the keys that the user changed.
    overridden = winner.settings.get("overridden", "").split()
    if "data.name" in overridden:  # The preset would download a dataset that the winner replaced.
        return {}
    try:
        return build().flat()
    except ConfigError:  # The preset may be valid only with the overrides.
        return {}


def _own_overrides(method: Any) -> Mapping[str, Any]:
    """Return the overrides that select a custom method's algorithm; {} for a built-in method."""
    custom = custom_method(method)
    if not custom:
        return {}
    _, overrides = custom
    return overrides


def _classes(method: Any) -> dict[str, Any]:
    """Return a custom method's class and then its parents, by name; {} for a built-in method."""
    overrides = _own_overrides(method)
    if not overrides:
        return {}
    # The overrides hold either the class, under "algorithm.name", or an instance of it.
    algorithm_class = overrides.get("algorithm.name") or type(overrides["algorithm"])
    return {cls.__name__: cls for cls in algorithm_class.__mro__}


def _differences(
    winner: Winner, defaults: Mapping[str, Any], changes: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a winner's tuned settings and those that differ from a preset's, `defaults`.

    A component or dataset that is not the preset's contributes all of its settings.
    """
    # Flat settings omit an absent component, which an override calls "none".
    absent = {selector_key(slot): "none" for slot in OPTIONAL_SLOTS}
    stored = {**absent, **winner.settings}
    preset = {**absent, **defaults} if defaults else {}  # Without a preset, everything differs.

    replaced_slots = set()
    for slot, base in BASES.items():
        selector = selector_key(slot)
        if stored.get(selector) != preset.get(selector) or _is_custom(base, stored):
            replaced_slots.add(slot)
    if stored["data.name"] != preset.get("data.name") and "data.name" not in changes:
        replaced_slots.add("data")

    differences = {}
    for key, value in stored.items():
        if key in _NOT_INHERITED or key.endswith(_COMPUTED):
            continue
        slot = key.partition(".")[0]
        if value != preset.get(key) or key in winner.selection.chosen or slot in replaced_slots:
            differences[key] = value
    return differences


def _is_custom(base: type[Part], settings: Mapping[str, Any]) -> bool:
    """Return whether a stored component's name refers to code, which reading must never run."""
    name = settings.get(selector_key(base.slot))
    code = settings.get(f"{base.slot}.code")
    if name in (None, "none"):
        return False
    # `code` is the hash of a custom class, or marks a built-in one that has been corrected.
    if code and not code.startswith(CORRECTION_PREFIX):
        return True
    if ":" not in name:
        return False
    # A name such as "timm:resnet18" has a colon too, but refers to no file of the user.
    is_built_in = name in choices(base) or base.class_for(name)
    return not is_built_in
