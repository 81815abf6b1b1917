"""`--from`: start a sweep, such as an ablation, from the winners of a tuned sweep."""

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
_COMPUTED = (".code", "sha256", "task.measures", "data.amounts", "data.masks")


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
            runs, selections = reading.load(folder, "runs"), tuning.read(folder)
        except files.StoreError as error:
            raise ConfigError(f"--from {files.display_path(folder)}: {error}") from None
        by_run_id = selections_by_run_id(selections, runs)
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
        settings = (dict(leaves(json.loads(configs[id(each)]))) for each in selections)
        return Winners(folder, [*map(Winner, selections, settings)], _objective.read(folder))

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
        if requested not in ("offline", stored):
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
        for each in (w.selection for w in self.winners if w.selection.name in names):
            values = " ".join(f"{key}={value}" for key, value in each.chosen.items())
            title = ", ".join(filter(None, [each.name, each.condition]))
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
        _, given = custom_method(method) or (method, {})
        classes = _classes(method)
        winner = self._find(self.candidates(method, label), changes, swept)
        try:  # The preset may be valid only with the overrides, or would download its dataset.
            is_replaced = "data.name" in winner.settings.get("overridden", "").split()
            defaults = {} if is_replaced else build().flat()
        except ConfigError:
            defaults = {}
        inherited = _differences(winner, defaults, changes)
        for slot, base in BASES.items():
            key, part = selector_key(slot), {**given, **changes}.get(slot)
            if slot == "data" and part is not None and not isinstance(part, Part):
                inherited.pop("data.name", None)  # The user has passed the samples themselves.
            elif part is not None or key in {**given, **changes}:
                inherited.pop(key, None)
                for field in part.model_fields_set if isinstance(part, Part) else ():
                    inherited.pop(f"{slot}.{field}", None)
            elif key in inherited and _is_custom(base, winner.settings):
                if inherited[key] != defaults.get(key):
                    raise ConfigError(
                        f"{self.option}: results do not store the code of {key}={inherited[key]}; "
                        f"pass it again as {key}=FILE.py:NAME"
                    )
                del inherited[key]  # The benchmark supplies this component.
        if tuned_class := classes.get(winner.settings["method"]):
            algorithm = next(iter(classes.values()))
            for field, info in tuned_class.model_fields.items():
                if algorithm.model_fields[field].default != info.default:
                    inherited.pop(f"algorithm.{field}", None)  # The subclass ablates this setting.
        return inherited

    def candidates(self, method: Any, label: str) -> list[Winner]:
        """Return the winners of the reference `label`, else of `method` or its nearest parent.

        There is one for each tuned condition. Raise ConfigError if there is none.
        """
        names = [*filter(None, [label]), *(_classes(method) or [method])]
        by_name: dict[str, list[Winner]] = {}
        for winner in self.winners:
            by_name.setdefault(winner.selection.name, []).append(winner)
        if not (found := next((by_name[name] for name in names if name in by_name), [])):
            raise ConfigError(
                f"{self.option}: {names[0]} was not tuned there; use {', '.join(by_name)}, or a "
                "subclass of a custom method"
            )
        return found

    def _find(
        self, found: Sequence[Winner], changes: Mapping[str, Any], swept: Collection[str]
    ) -> Winner:
        """Return the one of a method's winners that was tuned at the point `changes`."""
        tuned = {key for winner in found for key in winner.selection.chosen}
        keys = {key for winner in found for key in winner.settings} - tuned
        keys = {key for key in keys if len({each.settings.get(key) for each in found}) > 1}
        parts = {slot: part for slot, part in changes.items() if isinstance(part, Part)}
        given = {selector_key(slot): part.display_name for slot, part in parts.items()}
        given |= {f"{s}.{k}": getattr(p, k) for s, p in parts.items() for k in p.model_fields_set}
        given |= changes
        matching = [
            winner
            for winner in found
            if all(
                matches(winner.settings[k], given[k]) for k in keys & {*given} & {*winner.settings}
            )
        ]
        is_open = any(key not in changes and {key, selector_key(key)} & keys for key in swept)
        if len(matching) == 1 or (matching and is_open):
            return matching[0]
        conditions = "; ".join(winner.selection.condition for winner in found[:8])
        raise ConfigError(
            f"{self.option}: {found[0].selection.name} has a separate winner for each of "
            f"{conditions}; choose among these values, one or several, as settings of this sweep"
        )


def _classes(method: Any) -> dict[str, Any]:
    """Return a custom method's class and then its parents, by name; {} for a built-in method."""
    _, given = custom_method(method) or (method, {})
    algorithm: Any = given.get("algorithm.name") or (given and type(given["algorithm"]))
    return {kind.__name__: kind for kind in algorithm.__mro__} if algorithm else {}


def _differences(
    winner: Winner, defaults: Mapping[str, Any], changes: Mapping[str, Any]
) -> dict[str, Any]:
    """Return a winner's tuned settings and those that differ from a preset's, `defaults`.

    A component or dataset that is not the preset's contributes all of its settings.
    """
    stored = {selector_key(slot): "none" for slot in OPTIONAL_SLOTS} | {**winner.settings}
    usual = {selector_key(slot): "none" for slot in OPTIONAL_SLOTS if defaults} | {**defaults}
    whole = {
        slot
        for slot, base in BASES.items()
        if stored.get(selector_key(slot)) != usual.get(selector_key(slot))
        or _is_custom(base, stored)
    }
    if stored["data.name"] != usual.get("data.name") and "data.name" not in changes:
        whole.add("data")
    return {
        key: value
        for key, value in stored.items()
        if key not in _NOT_INHERITED and not key.endswith(_COMPUTED)
        if value != usual.get(key) or key in winner.selection.chosen or key.split(".")[0] in whole
    }


def _is_custom(base: type[Part], settings: Mapping[str, Any]) -> bool:
    """Return whether a stored component's name refers to code, which reading must never run."""
    name, code = settings.get(selector_key(base.slot)), settings.get(f"{base.slot}.code")
    if name in (None, "none"):
        return False
    if code and not code.startswith(CORRECTION_PREFIX):
        return True
    return ":" in name and not (name in choices(base) or base.class_for(name))
