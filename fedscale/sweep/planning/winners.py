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
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from fedscale.config import BASES, ConfigError, RunConfig, scales
from fedscale.config.benchmarks import names as benchmark_names
from fedscale.config.matching import matches
from fedscale.config.run_defaults import run_defaults
from fedscale.core.containers.mappings import without
from fedscale.core.folds import FOLD, FOLDS
from fedscale.core.keys import SCHEDULE_KEY, selector_key
from fedscale.core.nested import leaves
from fedscale.core.part import Part
from fedscale.identity.fingerprint import identify
from fedscale.local.base import is_custom_schedule
from fedscale.store import current
from fedscale.store.io import files
from fedscale.store.run_ids import selections_by_run_id
from fedscale.store.searches import tuning
from fedscale.sweep.planning import inheritance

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

    def edited_classes(self, components: Iterable[type[Part]]) -> list[str]:
        """Name the `components` and their parent classes whose code differs from the tuned code."""
        content = self.selection.content  # It has a custom class's name without its file.
        hashes: dict[str, set[str]] = defaultdict(set)
        for component in components:
            for cls in component.__mro__:
                if cls.__name__ == content.get(selector_key(component.slot)):
                    hashes[component.slot].add(identify(cls).code)
        edited = [slot for slot in hashes if content.get(f"{slot}.code") not in hashes[slot]]
        return [content[selector_key(slot)] for slot in edited]


@dataclass(frozen=True)
class Winners:
    """The current winners of the tuned sweep in `folder`."""

    folder: str
    winners: Sequence[Winner]
    objective: str = ""
    """The sweep's objective, such as "loss:min"; "" stands for the task's score."""
    untested: Collection[str] = ()
    """The methods with a winner that has no test run yet, and thus no stored configuration."""

    @staticmethod
    def load(folder: str | os.PathLike[str]) -> Winners:
        """Read a sweep's winners. Raise ConfigError if it has tested none."""
        from fedscale.report.values import objective

        folder = os.fspath(folder)
        try:
            runs = current.load(folder, "runs", replaced=True)
            selections = [selection for selection in tuning.read(folder) if not selection.repeat]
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
        if not config_of_selection:
            raise ConfigError(
                f"--from {files.display_path(folder)}: this is not a finished sweep with --tune, "
                "so it has no winners; give the folder of one, such as results/main"
            )
        is_replaced = runs[current.COLUMN].isin([current.SUPERSEDED, current.OTHER_ROUNDS])
        shown_ids = runs.loc[~is_replaced, "run_id"]
        shown = {id(selection_of_run.get(run_id)) for run_id in shown_ids}
        winners = []
        untested = set()
        for selection in selections:
            if id(selection) not in config_of_selection:
                untested.add(selection.name)
            elif id(selection) in shown:
                config = json.loads(config_of_selection[id(selection)])
                settings = dict(leaves(config))  # {"local": {"lr": 0.1}} becomes {"local.lr": 0.1}.
                winners.append(Winner(selection, settings))
        return Winners(folder, winners, objective=objective.read(folder), untested=untested)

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
        tuned_scale = str(self.winners[-1].settings["scale"])
        if requested == tuned_scale:
            return tuned_scale
        if requested != _DEFAULT_SCALE:  # The user has asked for another scale or benchmark.
            raise ConfigError(
                f"{self.option}: it was tuned on {tuned_scale}, not on {requested}; remove --scale "
                "or --benchmark, and change single settings instead"
            )
        # Without a request, the stored name is adopted. That works only for a built-in name.
        is_built_in = tuned_scale in (*scales(), *benchmark_names())
        if not is_built_in:
            raise ConfigError(
                f"{self.option}: results do not store the code of its benchmark {tuned_scale}; "
                "pass it again as --benchmark FILE.py:NAME"
            )
        return tuned_scale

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
        build_preset: Callable[..., RunConfig],
    ) -> dict[str, Any]:
        """Return the overrides that turn a method's preset into its winner.

        Args:
            method: A built-in method's name, or a custom algorithm. A subclass of a tuned algorithm
                gets its parent's winner.
            label: The label under which the sweep lists the method as a baseline, or "".
            changes: The user's overrides, which select a grid point and are applied afterwards.
            build_preset: Returns the method's preset, and takes `overrides` and `spare`.

        Raises:
            ConfigError: No winner or several match, or a custom component is missing.
        """
        winner = self._winner_at(self.candidates(method, label), changes)
        self._check_fold(winner, _as_settings(changes))
        preset_settings = _preset_settings(winner, build_preset)
        differences = inheritance.differences(
            winner.settings, preset_settings, tuned_keys=winner.selection.chosen, changes=changes
        )
        excluded_keys = {
            *self._excluded_component_keys(winner, method, changes, preset_settings, differences),
            *inheritance.ablated_keys(method, tuned_method=winner.settings["method"]),
        }
        inherited = without(differences, *excluded_keys)
        own_settings = without(winner.settings, *excluded_keys)
        fixed_keys = winner.selection.chosen.keys() & own_settings.keys()
        return _with_stated_run_defaults(inherited, own_settings, fixed_keys, build_preset)

    def _check_fold(self, winner: Winner, changes: Mapping[str, Any]) -> None:
        """Raise ConfigError if the winner's search has seen the test samples of the run's fold."""
        tuned = {FOLDS: 0, FOLD: 0, **winner.settings}
        wanted = {**tuned, **changes}
        names = {os.path.abspath(str(settings["data.name"])) for settings in (tuned, wanted)}
        if len(names) > 1 or matches(0, wanted[FOLDS]):
            return
        for key in (FOLDS, FOLD):
            if not matches(tuned[key], wanted[key]):
                raise ConfigError(
                    f"{self.option}: its search with {key}={tuned[key]} has seen test samples of "
                    f"{key}={wanted[key]}; start from a sweep that has tuned the same folds"
                )

    def candidates(self, method: Any, label: str) -> list[Winner]:
        """Return a method's winners, one for each tuned condition, or raise ConfigError.

        They are looked up under the `label`, then under the method's name, and then under the names
        of a custom method's parent classes.
        """
        class_names = list(inheritance.algorithm_classes(method))
        names = class_names or [method]  # A built-in method is a name already.
        if label:
            names.insert(0, label)
        by_name: dict[str, list[Winner]] = {}
        for winner in self.winners:
            by_name.setdefault(winner.selection.name, []).append(winner)
        for name in names:
            if name in self.untested:  # Another condition's or a parent's winner must not stand in.
                raise ConfigError(
                    f"{self.option}: the sweep that tuned {name} has not finished; repeat its "
                    "command to resume it"
                )
            if name in by_name:
                return by_name[name]
        raise ConfigError(
            f"{self.option}: {names[0]} was not tuned there; use {', '.join(by_name)}, or a "
            "subclass of a custom method"
        )

    def _winner_at(self, candidates: Sequence[Winner], changes: Mapping[str, Any]) -> Winner:
        """Return the one of a method's winners that was tuned at the point `changes`.

        For example, a sweep over `data.alpha` has one winner for each value of that setting, and
        `changes` = {"data.alpha": 0.1} selects one of them.
        """
        grid_keys = _grid_keys(candidates)
        requested_settings = _as_settings(changes)
        matching = []
        for winner in candidates:
            compared_keys = grid_keys & set(requested_settings) & set(winner.settings)
            # `matches` also accepts a value as it is typed, such as "1e-1" for 0.1.
            if all(matches(winner.settings[key], requested_settings[key]) for key in compared_keys):
                matching.append(winner)

        # Commands with other fixed settings, such as another dataset, add winners for the same
        # conditions. Where the user's settings do not choose among these, the latest one counts.
        matching = _latest_per_condition(matching)
        if not matching and len(latest := _latest_per_condition(candidates)) < len(candidates):
            return self._winner_at(latest, changes)
        if len(matching) == 1:
            return matching[0]
        listed = candidates[:_LISTED_CONDITIONS]
        conditions = "; ".join(winner.selection.condition for winner in listed)
        raise ConfigError(
            f"{self.option}: {candidates[0].selection.name} has a separate winner for each of "
            f"{conditions}; choose among these values, one or several, as settings of this sweep"
        )

    def _excluded_component_keys(
        self,
        winner: Winner,
        method: Any,
        changes: Mapping[str, Any],
        preset_settings: Mapping[str, Any],
        differences: Mapping[str, Any],
    ) -> list[str]:
        """Return the keys of the components that the user has replaced, or that are custom code.

        A name that is read from results, such as merge.name=rule.py:Rule, must never load code. The
        new sweep can thus have a custom component only if the user passes it again, or if the
        preset already has it, as a user's benchmark may. Otherwise, this method raises ConfigError.
        """
        # Passing a custom method counts as the user's choice of the component "algorithm".
        user_choices = {**inheritance.algorithm_overrides(method), **changes}
        keys = self._excluded_schedule_keys(user_choices, preset_settings, differences)
        # A configuration has one component in each slot, such as the aggregation rule in the slot
        # "merge". `BASES` maps each slot to the base class of its components.
        for slot, base_class in without(BASES, "scheduler").items():
            selector = selector_key(slot)  # This key, such as "merge.name", names the class.
            if chosen_keys := inheritance.keys_chosen_by_user(slot, user_choices):
                keys += chosen_keys
            elif selector in differences and inheritance.is_custom(base_class, winner.settings):
                name = differences[selector]
                if name != preset_settings.get(selector):
                    raise ConfigError(
                        f"{self.option}: the stored code of {selector}={name} is never executed; "
                        f"pass it again as {selector}=FILE.py:NAME"
                    )
                keys.append(selector)
        return keys

    def _excluded_schedule_keys(
        self,
        user_choices: Mapping[str, Any],
        preset_settings: Mapping[str, Any],
        differences: Mapping[str, Any],
    ) -> list[str]:
        """Do the same for a custom scheduler, which `local.lr_schedule` selects."""
        schedule = differences.get(SCHEDULE_KEY)
        if not is_custom_schedule(schedule):
            return ["scheduler.name"]
        is_chosen = not user_choices.keys().isdisjoint([SCHEDULE_KEY, "scheduler.name"])
        if not is_chosen and schedule != preset_settings.get(SCHEDULE_KEY):
            raise ConfigError(
                f"{self.option}: the stored code of {SCHEDULE_KEY}={schedule} is never executed; "
                f"pass it again as {SCHEDULE_KEY}=FILE.py:NAME"
            )
        return ["scheduler.name", SCHEDULE_KEY]


def _latest_per_condition(winners: Sequence[Winner]) -> list[Winner]:
    return list({winner.selection.condition: winner for winner in winners}.values())


def _grid_keys(winners: Sequence[Winner]) -> set[str]:
    """Return the settings in which a method's winners differ, other than the tuned ones."""
    tuned_keys = {key for winner in winners for key in winner.selection.chosen}
    untuned_keys = {key for winner in winners for key in winner.settings} - tuned_keys
    return {
        key for key in untuned_keys if len({winner.settings.get(key) for winner in winners}) > 1
    }


def _as_settings(changes: Mapping[str, Any]) -> dict[str, Any]:
    """Return the overrides, and the dotted keys for which their component objects stand.

    For example, merge=Trimmed(trim=0.2) adds the keys "merge.name" and "merge.trim".
    """
    settings: dict[str, Any] = {}
    for slot, component in changes.items():
        if isinstance(component, Part):
            settings[selector_key(slot)] = component.display_name
            for field in component.model_fields_set:
                settings[f"{slot}.{field}"] = getattr(component, field)
    return {**settings, **changes}


def _with_stated_run_defaults(
    inherited: dict[str, Any],
    winner_settings: Mapping[str, Any],
    tuned_keys: Collection[str],
    build_preset: Callable[..., RunConfig],
) -> dict[str, Any]:
    """Inherit a default that depends on the run only if the winner has departed from it.

    Otherwise, the default follows the changes that the new sweep makes.
    """
    try:
        run = build_preset(overrides=inherited, spare=[])
    except ConfigError:  # The winner needs an object that only the new sweep has.
        return inherited
    defaults = run_defaults({part.slot: part for part in run.parts})
    keys = [key for key in defaults if key in winner_settings and key not in tuned_keys]
    stated = {key: winner_settings[key] for key in keys if winner_settings[key] != defaults[key]}
    return without(inherited, *keys) | stated


def _preset_settings(winner: Winner, build_preset: Callable[[], RunConfig]) -> Mapping[str, Any]:
    """Return the settings of the preset that `build_preset` returns, or {} if that fails.

    A setting in which the winner equals the preset needs no override. With {}, no setting is equal,
    so the new sweep gets overrides for all settings that can be inherited.
    """
    # On a benchmark, the stored entry "overridden" lists the keys that the user changed.
    overridden = winner.settings.get("overridden", "").split()
    if "data.name" in overridden:  # The preset would download a dataset that the winner replaced.
        return {}
    try:
        return build_preset().flat()
    except ConfigError:  # The preset may be valid only with the overrides.
        return {}
