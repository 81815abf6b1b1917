"""`--from`: start a sweep, such as an ablation, from the winners of a tuned sweep.

A winner is the best configuration that `--tune` found for a method at one condition, that is, one
point of the grid. `Winners.load` reads them from the tuned sweep's folder.

The new sweep builds each run from a preset, the method's default configuration, and overrides.
`Winners.inherited` finds the winner that belongs to a run, and returns the overrides that turn the
preset into that winner. The user's own overrides are applied after these.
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
"""The settings that the new sweep chooses itself. `LAYOUT_KEYS` are resources and labels."""
_COMPUTED = (".code", "sha256", "task.measures", "data.amounts", "data.masks")
"""The endings of the stored keys whose values are computed, and so are not inherited."""
_LISTED_CONDITIONS = 8
"""An error message names at most this many tuned conditions, so that it stays short."""


@dataclass(frozen=True)
class Winner:
    """The configuration that tuning selected for one method at one grid point."""

    selection: tuning.Selection
    """Holds the method's `name`, the `condition` as text, and the tuned values in `chosen`."""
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
        # Find each selection's configuration, as JSON, in any one of its runs, which differ only in
        # their seeds. The keys are `id(selection)`, because a selection is not hashable.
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
            settings = dict(leaves(config))  # {"local": {"lr": 0.1}} becomes {"local.lr": 0.1}.
            winners.append(Winner(selection, settings))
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
        """Return the scale or benchmark of the winners; the `requested` one must not differ."""
        stored = str(self.winners[0].settings["scale"])
        has_request = requested != "offline"  # "offline" is the default value of the option.
        if has_request and requested != stored:
            raise ConfigError(
                f"{self.option}: it was tuned on {stored}, not on {requested}; remove --scale or "
                "--benchmark, and change single settings instead"
            )
        is_built_in = stored in (*scales(), *benchmark_names())
        if not is_built_in and requested != stored:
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
            method: A built-in method's name, or a custom algorithm. A subclass of a tuned algorithm
                gets its parent's winner.
            label: The label under which the sweep lists the method as a baseline, or "".
            changes: The user's overrides, which select a grid point and are applied afterwards.
            swept: The keys that the new sweep varies. If `changes` has no value for one of them,
                the winner at any value is accepted.
            build: Returns the method's preset without overrides.

        Raises:
            ConfigError: No winner or several match, or a custom component is missing.
        """
        user_overrides = {**_algorithm_overrides(method), **changes}
        classes = _algorithm_classes(method)
        winner = self._winner_at(self.candidates(method, label), changes, swept)
        preset = _preset_settings(winner, build)
        inherited = _differences(winner, preset, changes)
        self._omit_components(inherited, winner, user_overrides, preset)

        # If a custom method is a subclass of the tuned class, it may change a setting's default in
        # order to ablate it. The winner's value must not undo that change.
        if tuned_class := classes.get(winner.settings["method"]):
            own_class = next(iter(classes.values()))  # The method's class precedes its parents.
            for name, tuned_field in tuned_class.model_fields.items():
                if own_class.model_fields[name].default != tuned_field.default:
                    inherited.pop(f"algorithm.{name}", None)
        return inherited

    def _omit_components(
        self,
        inherited: dict[str, Any],
        winner: Winner,
        user_overrides: Mapping[str, Any],
        preset: Mapping[str, Any],
    ) -> None:
        """Remove from `inherited` the components that the user has chosen, and the custom ones.

        A custom component is never inherited, because a name that is read from results must not
        load code. Raise ConfigError unless the user or the preset supplies that component.
        """
        # A configuration has one component, a `Part`, in each slot, such as "merge". The user can
        # choose it by its selector, as in merge.name="mean", or as an object, as in merge=Mean().
        for slot, base_class in BASES.items():
            selector = selector_key(slot)
            user_object = user_overrides.get(slot)
            if isinstance(user_object, Part):
                # The object decides the class, and the settings that were passed to it.
                inherited.pop(selector, None)
                for field in user_object.model_fields_set:
                    inherited.pop(f"{slot}.{field}", None)
            elif slot == "data" and user_object is not None:
                inherited.pop("data.name", None)  # The user has passed the samples themselves.
            elif user_object is not None or selector in user_overrides:
                inherited.pop(selector, None)  # The user has chosen only the class.
            elif selector in inherited and _is_custom(base_class, winner.settings):
                name = inherited[selector]
                if name != preset.get(selector):
                    raise ConfigError(
                        f"{self.option}: results do not store the code of {selector}={name}; "
                        f"pass it again as {selector}=FILE.py:NAME"
                    )
                del inherited[selector]  # The preset already has this component, from a benchmark.

    def candidates(self, method: Any, label: str) -> list[Winner]:
        """Return a method's winners, one for each tuned condition, or raise ConfigError.

        They are looked up under the `label`, then under the method's name, and then under the names
        of a custom method's parent classes.
        """
        names = list(_algorithm_classes(method)) or [method]  # A built-in method is a name already.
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

        if len(matching) == 1:
            return matching[0]

        # Several winners match if `changes` leaves a key of the tuned grid open. That is acceptable
        # if the new sweep varies this key too, because its runs will each have a value for it.
        open_keys = {key for key in swept if key not in changes}
        # A swept key may be a slot, such as "merge", which is stored as "merge.name".
        open_selectors = {selector_key(key) for key in open_keys}
        varies_open_grid_key = bool((open_keys | open_selectors) & grid_keys)
        if matching and varies_open_grid_key:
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
    """Return the overrides, and the dotted keys for which their component objects stand.

    For example, merge=Trimmed(trim=0.2) adds the keys "merge.name" and "merge.trim".
    """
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


def _algorithm_overrides(method: Any) -> Mapping[str, Any]:
    """Return the overrides that select a custom method's algorithm; {} for a built-in method."""
    custom = custom_method(method)
    if not custom:
        return {}
    _, overrides = custom
    return overrides


def _algorithm_classes(method: Any) -> dict[str, Any]:
    """Return a custom method's class and then its parents, by name; {} for a built-in method."""
    overrides = _algorithm_overrides(method)
    if not overrides:
        return {}
    # The overrides hold either the class, under "algorithm.name", or an instance of it.
    algorithm_class = overrides.get("algorithm.name") or type(overrides["algorithm"])
    return {cls.__name__: cls for cls in algorithm_class.__mro__}


def _differences(
    winner: Winner, preset: Mapping[str, Any], changes: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a winner's tuned settings, and those that differ from the settings of the `preset`.

    If the preset could not be built, it is empty, and every setting differs.
    """
    # Settings have no keys for an optional component that is absent, such as an attack. To remove
    # such a component from the preset, an override has to set its name to "none".
    absent = {selector_key(slot): "none" for slot in OPTIONAL_SLOTS}
    stored = {**absent, **winner.settings}
    defaults = {**absent, **preset} if preset else {}

    # If the winner has a custom component, or another component or dataset than the preset, all
    # settings of that slot are inherited, even those that equal the preset's.
    replaced_slots = set()
    for slot, base_class in BASES.items():
        selector = selector_key(slot)
        if stored.get(selector) != defaults.get(selector) or _is_custom(base_class, stored):
            replaced_slots.add(slot)
    if stored["data.name"] != defaults.get("data.name") and "data.name" not in changes:
        replaced_slots.add("data")

    differences = {}
    for key, value in stored.items():
        if key in _NOT_INHERITED or key.endswith(_COMPUTED):
            continue
        slot = key.partition(".")[0]
        if value != defaults.get(key) or key in winner.selection.chosen or slot in replaced_slots:
            differences[key] = value
    return differences


def _is_custom(base_class: type[Part], settings: Mapping[str, Any]) -> bool:
    """Return whether the stored component in the slot of `base_class` is the user's own code."""
    name = settings.get(selector_key(base_class.slot))
    if name in (None, "none"):
        return False
    # A custom class stores the hash of its code. A built-in class has this key only if a bug fix
    # has changed its results, and the value then starts with `CORRECTION_PREFIX`.
    code = settings.get(f"{base_class.slot}.code")
    if code and not code.startswith(CORRECTION_PREFIX):
        return True
    # Without a hash, a name such as "FILE.py:NAME" still refers to the user's code.
    if ":" not in name:
        return False
    # Some names have a colon without being custom: those among the built-in `choices`, and those
    # for which `class_for` can create a class, such as "timm:resnet18".
    is_built_in = name in choices(base_class) or base_class.class_for(name)
    return not is_built_in
