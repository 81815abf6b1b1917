"""The one rule that says which runs of a sweep count, for tables, pandas and all commands.

A run is *superseded* if its own sweep repeated it with later code or evaluation settings. Otherwise
it is *unselected* if the sweep is tuned and the run is not among the present winners. Tables leave
out both kinds. Any other run is *stale* if a later command, in any sweep of the results folder,
used other code for one of its components, or for a base class or helper of one. The remaining runs
are *current*.

Other sweeps can thus mark a table's numbers as stale, but they never change them.
"""

from __future__ import annotations

import json
import posixpath
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

from fedscale.compat.decorators import backward_compatible
from fedscale.records import (
    _frames,
    _inherited,
    _reruns,
    _trials,
    _versions,
    files,
    reading,
    tuning,
)
from fedscale.records._commands import COMMANDS, CommandLog
from fedscale.records._run_ids import selections_by_run_id
from fedscale.records._versions import SHORT_HASH, USES, Lineages, Use, Version
from fedscale.records.keys import selector_key

if TYPE_CHECKING:
    import pandas as pd

COLUMN = "version_status"
CURRENT = "current"
STALE = "stale"
SUPERSEDED = "superseded"
UNSELECTED = "unselected"
IN_TABLES = (CURRENT, STALE)
_LISTED_COMMANDS = 3


@backward_compatible("calls.load")
def load(
    folder: files.Place,
    table: str = "rounds",
    where: Mapping[str, Any] | None = None,
    *,
    replaced: bool = False,
) -> pd.DataFrame:
    """Read one sweep like `fedscale.load`, but without unselected runs and without warnings."""
    reading._check_table(table)
    return reading._retry_read(lambda: StoredSweep(folder).select(table, where, replaced))


def stale_notes(folder: files.Place, run_ids: Collection[str]) -> list[str]:
    """Describe the stale runs among `run_ids` and how to rerun them, once for each component."""
    return StoredSweep(folder).stale_notes(run_ids)


def split_folder(folder: files.Place) -> tuple[str, str]:
    """Return the results folder that contains a sweep's folder, and the sweep's name."""
    path, mark, query = str(folder).partition("?")
    if "://" not in path:
        return posixpath.split(files.locate(folder)[1])
    root, name = posixpath.split(path.rstrip("/"))
    return root + mark + query, name


class _Change(NamedTuple):
    """Why a component is outdated, such as ("Rule", "now 3f2a81c0")."""

    class_name: str
    description: str


class StoredSweep:
    """A sweep's runs as they were stored at one moment, with the status of each."""

    def __init__(self, folder: files.Place) -> None:
        self.folder = folder
        self.root, self.name = split_folder(folder)
        self._stored = reading._retry_read(lambda: reading._open_runs(folder))
        stored_runs = self._stored.runs
        self.versions: dict[str, tuple[Version, ...]] = dict(
            zip(stored_runs["run_id"].tolist(), _versions.of_runs(stored_runs), strict=True)
        )
        """The custom components of each run, by run ID."""
        self._distinct = {version for versions in self.versions.values() for version in versions}

    @cached_property
    def runs(self) -> pd.DataFrame:
        """All stored runs, with their status in `COLUMN` and one name for each component."""
        stored = self._stored.runs
        selections = tuning.read(self.folder)
        kept = self._not_superseded(stored, selections)
        shown = kept
        if selections:
            is_winner = stored["run_id"].isin(list(selections_by_run_id(selections, stored)))
            shown = self._not_superseded(stored[is_winner], selections)
        statuses = []
        for run_id, versions in self.versions.items():
            if run_id not in shown:
                statuses.append(UNSELECTED if run_id in kept else SUPERSEDED)
            elif any(version in self._changes for version in versions):
                statuses.append(STALE)
            else:
                statuses.append(CURRENT)
        return self._with_one_name(stored.assign(**{COLUMN: statuses}))

    @cached_property
    def trials(self) -> dict[str, _trials.Trial]:
        """The trial of each run that belongs to a search, by run ID."""
        return _trials.find(self.folder, self._stored.runs)

    def select(self, table: str, where: Mapping[str, Any] | None, replaced: bool) -> pd.DataFrame:
        """Return the rows of a result table; the arguments are those of `load`."""
        runs = self.runs if replaced else self.runs[self.runs[COLUMN].isin(IN_TABLES)]
        if table == "runs":
            runs = _trials.numbered(runs, self.trials)
        wanted = {key: _frames.as_list(values) for key, values in (where or {}).items()}
        for stored, shown in self._respelled.items():
            if stored.name in wanted.get(selector_key(stored.slot), ()):
                wanted[selector_key(stored.slot)].append(shown.name)
        return reading._select(self._stored._replace(runs=runs), table, wanted)

    def stale_notes(self, run_ids: Collection[str]) -> list[str]:
        """Describe the stale runs among `run_ids` and how to rerun them."""
        may_be_stale = self.runs[COLUMN].isin([STALE, UNSELECTED])
        stale = self.runs[may_be_stale & self.runs["run_id"].isin(list(run_ids))]
        if stale.empty or not self._changes:
            return []
        log = CommandLog(self.folder)
        lines: dict[_Change, list[str]] = defaultdict(list)
        old_hashes: dict[_Change, set[str]] = defaultdict(set)
        for run_id, start in zip(stale["run_id"], stale["start"].fillna(""), strict=True):
            commands = log.of_run(run_id, start)
            for version in self.versions[run_id]:
                if change := self._changes.get(version):
                    lines[change].append(commands[-1].line if commands else "")
                    old_hashes[change].add(version.code[:SHORT_HASH])
        notes = []
        for change, of_runs in lines.items():
            count = "1 run" if len(of_runs) == 1 else f"{len(of_runs)} runs"
            hashes = f"{', '.join(sorted(old_hashes[change]))}, {change.description}"
            notes.append(
                f"{count} in '{self.name}' used an earlier version of the code of "
                f"{change.class_name} ({hashes}). {_how_to_rerun(of_runs)}"
            )
        return notes

    def _not_superseded(
        self, runs: pd.DataFrame, selections: Sequence[tuning.Selection]
    ) -> set[str]:
        if not (_reruns.may_have_versions(runs) or _reruns.evaluation_varies(runs)):
            return set(runs["run_id"].tolist())
        was_edited = any(map(self._lineages.age, self._distinct))
        trials = self.trials if was_edited else {}
        tuned_keys = _tuned_keys(self.folder, selections) if was_edited else {}
        return _reruns.not_replaced(runs, self._lineages, self._preferred, trials, tuned_keys)

    @cached_property
    def _preferred(self) -> list[str]:
        return _reruns.read_preferred(self.folder)

    @cached_property
    def uses(self) -> list[Use]:
        """The last use of each version of custom code in this sweep."""
        if not self._distinct:
            return []
        recorded = USES.read(self.folder)
        return _versions.with_unrecorded(recorded, self._stored.runs, self._preferred)

    @cached_property
    def _lineages(self) -> Lineages:
        return Lineages(self.uses)

    @cached_property
    def _changes(self) -> dict[Version, _Change]:
        """This sweep's versions that a later command in the results folder has outdated."""
        if not self._distinct:
            return {}
        lineages = Lineages(self.uses, _uses_in_other_sweeps(self.root, self.name))
        changes = {}
        for version in self._distinct:
            if lineages.age(version):
                latest = lineages.latest(version)
                changes[version] = _Change(latest.class_name, f"now {latest.code[:SHORT_HASH]}")
            elif edited := lineages.edited_dependencies(version):
                changes[version] = _Change(version.class_name, f"before {edited[0]} changed")
        return changes

    @cached_property
    def _respelled(self) -> dict[Version, Version]:
        """The versions that later runs refer to by another name, each with that name."""
        respelled = {}
        for version in self._distinct:
            history = [use.version for use in self._lineages.history(version)]
            if not self._lineages.age(version):  # Versions that one command compared stay apart.
                history = [other for other in history if other.code == version.code]
            name = next(other.name for other in history if other in self._distinct)
            if name != version.name:
                respelled[version] = version._replace(name=name)
        return respelled

    def _with_one_name(self, runs: pd.DataFrame) -> pd.DataFrame:
        """Rename components in place, so that grouping by their name keeps their runs together."""
        for stored, shown in self._respelled.items():
            rows = [stored in versions for versions in self.versions.values()]
            runs.loc[rows, selector_key(stored.slot)] = shown.name
            runs.loc[rows, "config"] = [_renamed(text, shown) for text in runs.loc[rows, "config"]]
        return _frames.sort_runs(runs) if self._respelled else runs


def _tuned_keys(folder: files.Place, selections: Sequence[tuning.Selection]) -> dict[str, set[str]]:
    """Return the settings that a sweep has tuned or inherited, by method."""
    keys: dict[str, set[str]] = defaultdict(set)
    for selection in selections:
        keys[selection.content["method"]].update(selection.chosen, selection.defaults)
    for entry in _inherited.read(folder):
        keys[entry.name].update(entry.selection.chosen)
    return keys


def _renamed(config_text: str, version: Version) -> str:
    config = json.loads(config_text)
    _reruns.set_name(config, version)
    return json.dumps(config, sort_keys=True, separators=(",", ":"))


def _uses_in_other_sweeps(root: str, own_name: str) -> dict[str, list[Use]]:
    """Return the uses of custom code by sweep, skipping the folders that cannot be read."""
    try:
        entries = files._list_folder(*files.locate(root))
    except files.StoreError:
        return {}
    names = {entry.base_name for entry in entries if not entry.is_file} - {own_name}
    uses = {}
    for name in sorted(name for name in names if not name.startswith((".", "_"))):
        folder = files.join(root, name)
        with suppress(files.StoreError, json.JSONDecodeError):
            if COMMANDS.paths(folder):
                uses[name] = USES.read(folder)
            elif reading.is_sweep(folder):  # A release before 0.8 wrote it.
                uses[name] = StoredSweep(folder).uses
    return uses


def _how_to_rerun(lines: Sequence[str]) -> str:
    """Return the advice for runs with these command lines, of which unknown ones are ""."""
    # `--fresh` would also discard the current runs, and `--no-train` would rerun nothing.
    repeatable = (line.replace(" --fresh", "").replace(" --no-train", "") for line in lines if line)
    commands = list(dict.fromkeys(repeatable))
    if not commands:
        return "To rerun, repeat the sweep or the call of fs.run."
    listed = " && ".join(commands[:_LISTED_COMMANDS])
    is_complete = all(lines) and len(commands) <= _LISTED_COMMANDS
    return f"To rerun: {listed}" if is_complete else f"To rerun, start with: {listed}"
