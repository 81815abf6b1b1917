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

_DEFAULT_SCALE = "offline"
"""The scale that a sweep has if the user gives neither `--scale` nor `--benchmark`."""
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
        # A selection is the result of one search. It lacks the untuned settings. The complete
        # configuration of its winner is stored, as JSON, with each of the winner's test runs. These
        # differ only in their seeds, so any one of them will do.
        selection_of_run = selections_by_run_id(selections, runs)
        # A selection cannot be the key of a dict, because it is not hashable. Its `id` is used.
        config_of_selection: dict[int, str] = {}
        for run_id, config_json in zip(runs["run_id"], runs["config"], strict=True):
            if run_id in selection_of_run:
                config_of_selection[id(selection_of_run[run_id])] = config_json
        some_winner_has_no_run = len(config_of_selection) < len(selections)
        if not selections or some_winner_has_no_run:
            raise ConfigError(
                f"--from {files.display_path(folder)}: this is not a finished sweep with --tune, "
                "so it has no winners; give the folder of one, such as results/main"
            )
        winners = []
        for selection in selections:
            config = json.loads(config_of_selection[id(selection)])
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
        # A scale, such as "paper", is a choice of dataset and model. For a run on a benchmark, the
        # setting "scale" holds the benchmark's name.
        stored = str(self.winners[0].settings["scale"])
        if requested == stored:
            return stored
        if requested != _DEFAULT_SCALE:  # The user has asked for another scale or benchmark.
            raise ConfigError(
                f"{self.option}: it was tuned on {stored}, not on {requested}; remove --scale or "
                "--benchmark, and change single settings instead"
            )
        # Without a request, the stored name is adopted. That works only for a built-in name.
        is_built_in = stored in (*scales(), *benchmark_names())
        if not is_built_in:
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
        # Passing a custom method counts as the user's choice of the component "algorithm".
        user_choices = {**_algorithm_overrides(method), **changes}
        method_classes = _algorithm_classes(method)

        # 1. Find the winner at the grid point that the user's overrides select.
        winner = self._winner_at(self.candidates(method, label), changes, swept)

        # 2. Collect everything that distinguishes the winner from the preset, such as
        # {"local.lr": 0.03, "merge.name": "median"}.
        preset = _preset_settings(winner, build)
        inherited = _differences(winner, preset, changes)

        # 3. Do not inherit a component that the user has replaced, or one that is custom code. A
        # configuration has one component in each slot, such as the aggregation rule in the slot
        # "merge". `BASES` maps each slot to the base class of its components.
        for slot, base_class in BASES.items():
            selector = selector_key(slot)  # This key, such as "merge.name", names the class.
            if chosen_keys := _keys_chosen_by_user(slot, user_choices):
                _remove_keys(inherited, chosen_keys)
            elif selector in inherited and _is_custom(base_class, winner.settings):
                self._omit_custom_component(inherited, selector, preset)

        # 4. Remove the settings that the user's subclass of the tuned algorithm has changed.
        _remove_keys(inherited, _ablated_keys(method_classes, winner))
        return inherited

    def _omit_custom_component(
        self, inherited: dict[str, Any], selector: str, preset: Mapping[str, Any]
    ) -> None:
        """Remove the choice of a custom component, such as merge.name=rule.py:Rule.

        A name that is read from results must never load code. The new sweep can thus have the
        component only if its preset already does, as a user's benchmark may. Otherwise, this method
        raises ConfigError.
        """
        name = inherited[selector]
        preset_has_component = name == preset.get(selector)
        if not preset_has_component:
            raise ConfigError(
                f"{self.option}: results do not store the code of {selector}={name}; "
                f"pass it again as {selector}=FILE.py:NAME"
            )
        del inherited[selector]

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
        """Return the one of a method's winners that was tuned at the point `changes`.

        For example, a sweep over `data.alpha` has one winner for each value of that setting, and
        `changes` = {"data.alpha": 0.1} selects one of them.
        """
        grid_keys = _grid_keys(candidates)
        given = _as_settings(changes)
        matching = []
        for winner in candidates:
            compared_keys = grid_keys & set(given) & set(winner.settings)
            # `matches` also accepts a value as it is typed, such as "1e-1" for 0.1.
            if all(matches(winner.settings[key], given[key]) for key in compared_keys):
                matching.append(winner)

        if len(matching) == 1:
            return matching[0]
        # Besides its runs, a sweep builds one base configuration per method, without grid values.
        # If the old and the new sweep both vary `data.alpha`, that configuration matches the
        # winners at all values of it. Any of them will do, because each actual run has its own
        # value of `data.alpha`, and so gets its own winner.
        if matching and _sweeps_open_key(grid_keys, changes, swept):
            return matching[0]
        listed = candidates[:_LISTED_CONDITIONS]
        conditions = "; ".join(winner.selection.condition for winner in listed)
        raise ConfigError(
            f"{self.option}: {candidates[0].selection.name} has a separate winner for each of "
            f"{conditions}; choose among these values, one or several, as settings of this sweep"
        )


def _remove_keys(settings: dict[str, Any], keys: Sequence[str]) -> None:
    """Remove from `settings` those of the `keys` that it has."""
    for key in keys:
        settings.pop(key, None)


def _grid_keys(winners: Sequence[Winner]) -> set[str]:
    """Return the settings in which a method's winners differ, other than the tuned ones."""
    tuned = {key for winner in winners for key in winner.selection.chosen}
    untuned = {key for winner in winners for key in winner.settings} - tuned
    return {key for key in untuned if len({winner.settings.get(key) for winner in winners}) > 1}


def _sweeps_open_key(
    grid_keys: set[str], changes: Mapping[str, Any], swept: Collection[str]
) -> bool:
    """Return whether the new sweep varies one of the `grid_keys` that is not in `changes`."""
    open_keys = {key for key in swept if key not in changes}
    # A swept key may be a slot, such as "merge", which is stored as "merge.name".
    open_selectors = {selector_key(key) for key in open_keys}
    return bool((open_keys | open_selectors) & grid_keys)


def _keys_chosen_by_user(slot: str, user_overrides: Mapping[str, Any]) -> list[str]:
    """Return the keys that the user's choice of a component decides; [] if there is no choice."""
    selector = selector_key(slot)
    user_object = user_overrides.get(slot)
    if isinstance(user_object, Part):
        # A component object, as in merge=Trimmed(trim=0.2), decides its class and the settings that
        # were passed to it. Here these are "merge.name" and "merge.trim".
        return [selector, *(f"{slot}.{field}" for field in user_object.model_fields_set)]
    if slot == "data" and user_object is not None:
        return ["data.name"]  # The user has passed the samples themselves, which replace a dataset.
    if user_object is not None or selector in user_overrides:
        return [selector]  # The user has chosen only the class, as in merge.name="mean".
    return []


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
    """Return the settings of the preset that `build` returns, or {} if it cannot be built.

    A setting in which the winner equals the preset needs no override. With {}, no setting is equal,
    so the new sweep gets overrides for all settings that can be inherited.
    """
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
    # `custom_method` returns None for a built-in method. For a custom one, it returns the name and
    # either {"algorithm.name": its class} or {"algorithm": an instance of that class}.
    custom = custom_method(method)
    if not custom:
        return {}
    _name, overrides = custom
    return overrides


def _algorithm_classes(method: Any) -> dict[str, Any]:
    """Return a custom method's class and then its parents, by name; {} for a built-in method."""
    overrides = _algorithm_overrides(method)
    if not overrides:
        return {}
    algorithm_class = overrides.get("algorithm.name") or type(overrides["algorithm"])
    return {cls.__name__: cls for cls in algorithm_class.__mro__}


def _ablated_keys(method_classes: Mapping[str, Any], winner: Winner) -> list[str]:
    """Return the settings whose defaults a custom method has changed from those of the tuned class.

    For example, an ablation may subclass the tuned algorithm and set the default of `beta` to 0.
    The winner's value of "algorithm.beta" must not undo that change.

    `method_classes` is the result of `_algorithm_classes`.
    """
    tuned_class = method_classes.get(winner.settings["method"])
    if not tuned_class:
        return []
    method_class = next(iter(method_classes.values()))  # The method's class precedes its parents.
    return [
        f"algorithm.{name}"
        for name, tuned_field in tuned_class.model_fields.items()
        if method_class.model_fields[name].default != tuned_field.default
    ]


_NOT_INHERITED = ("method", "seed", *LAYOUT_KEYS)
"""The settings that the new sweep chooses itself. `LAYOUT_KEYS` are resources and labels."""
_COMPUTED = (".code", "sha256", "task.measures", "data.amounts", "data.masks")
"""The endings of the stored keys whose values are computed, and so are not inherited.

The first two are hashes of code and of files. The others follow from the task: the names of its
metrics, and whether custom data is read as regression targets or as segmentation masks.
"""


def _differences(
    winner: Winner, preset: Mapping[str, Any], changes: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a winner's tuned settings, and those that differ from the settings of the `preset`.

    If the preset could not be built, it is empty, and every setting differs.
    """
    winner_settings = _with_absent_components(winner.settings)
    preset_settings = _with_absent_components(preset) if preset else {}

    # An override such as local.name=fedprox builds a new component, which may lose settings of the
    # preset's component. All settings of such a slot are therefore inherited, even equal ones.
    replaced_slots = _replaced_slots(winner_settings, preset_settings)
    # The same holds for the slot "data" if the winner's dataset replaces the preset's. This needs
    # its own comparison, because the selector of that slot names the partition, not the dataset.
    has_other_dataset = winner_settings["data.name"] != preset_settings.get("data.name")
    user_chooses_dataset = "data.name" in changes
    if has_other_dataset and not user_chooses_dataset:
        replaced_slots.add("data")

    differences = {}
    for key, value in winner_settings.items():
        if key in _NOT_INHERITED or key.endswith(_COMPUTED):
            continue
        differs = value != preset_settings.get(key)
        is_tuned = key in winner.selection.chosen
        slot = key.partition(".")[0]
        if differs or is_tuned or slot in replaced_slots:
            differences[key] = value
    return differences


def _with_absent_components(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Return the settings, with the name "none" for each optional component that they lack.

    For example, a winner without an attack gets attack.name="none". If the preset has an attack,
    this value then differs from the preset's, and becomes an override that removes the attack.
    """
    absent = {selector_key(slot): "none" for slot in OPTIONAL_SLOTS}
    return {**absent, **settings}


def _replaced_slots(
    winner_settings: Mapping[str, Any], preset_settings: Mapping[str, Any]
) -> set[str]:
    """Return the slots in which the winner's class is custom, or differs from the preset's."""
    slots = set()
    for slot, base_class in BASES.items():
        selector = selector_key(slot)
        has_other_class = winner_settings.get(selector) != preset_settings.get(selector)
        if has_other_class or _is_custom(base_class, winner_settings):
            slots.add(slot)
    return slots


def _is_custom(base_class: type[Part], settings: Mapping[str, Any]) -> bool:
    """Return whether the stored component in the slot of `base_class` is the user's own code."""
    name = settings.get(selector_key(base_class.slot))
    if name in (None, "none"):
        return False
    return _has_code_hash(base_class.slot, settings) or _is_path_to_code(name, base_class)


def _has_code_hash(slot: str, settings: Mapping[str, Any]) -> bool:
    """Return whether the settings store a hash of the component's code, as for a custom class."""
    code = settings.get(f"{slot}.code")
    if not code:
        return False
    # A built-in class has this key too if a bug fix has changed its results. The value is then not
    # a hash, but the label of that fix.
    is_label_of_fix = code.startswith(CORRECTION_PREFIX)
    return not is_label_of_fix


def _is_path_to_code(name: Any, base_class: type[Part]) -> bool:
    """Return whether a component's name points to the user's code, as "FILE.py:NAME" does."""
    if ":" not in name:
        return False
    # Some names have a colon without being custom: those among the built-in `choices`, and those
    # for which `class_for` can create a class, such as "timm:resnet18".
    is_built_in = name in choices(base_class) or base_class.class_for(name)
    return not is_built_in
