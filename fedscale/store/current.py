"""The one rule that says which runs of a sweep count, for tables, pandas and all commands.

A run is *superseded* if its own sweep repeated it with edited code, files or evaluation settings,
or if `--fresh` has outdated it and no command is going to replace it.
Another hash is no proof of an edit: `edits` tells edits from variants, which all count.
Otherwise it is *unselected* if the sweep is tuned and the run is not among the present winners.
Otherwise it has *other_rounds* if the sweep last asked for its configuration with another length.
Otherwise it is *invalidated* if a bug that has since been corrected may have made it wrong, or if
a later run of its sweep found other images in the files of its built-in dataset.
Tables leave out all four kinds. Any other run is *stale* if a later command, in any sweep of the
results folder, used another version of something that the run was computed from: a component, its
base classes and helpers, a file, or any of these in the source of its warm start. The remaining
runs are *current*.

Other sweeps can thus mark a table's numbers as stale, but they never change them.

A rerun supersedes even if it is interrupted or adds a setting, and tuning edited code supersedes
its earlier winners. Each way of reading a file has its own history, and arrays have none. Classes
of one name in one command are all current. Only its own sweep can outdate an instance or a lambda.
"""

from __future__ import annotations

import json
import os
import posixpath
import warnings
from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING, Any, NamedTuple

from fedscale.core.folds import FOLD
from fedscale.store.history import images, inputs, requests, reruns, variants, versions
from fedscale.store.history.commands import COMMANDS, Command, CommandLog
from fedscale.store.history.lineages import Lineages
from fedscale.store.history.versions import SHORT_HASH, USES, Use, Version
from fedscale.store.io import files
from fedscale.store.migrations import invalidated
from fedscale.store.parquet import frames, reading
from fedscale.store.run_ids import seed_of, selections_by_run_id
from fedscale.store.searches import trials, tuning
from fedscale.store.searches.tuned_keys import find

if TYPE_CHECKING:
    import pandas as pd

COLUMN = "version_status"
CURRENT = "current"
STALE = "stale"
SUPERSEDED = "superseded"
UNSELECTED = "unselected"
OTHER_ROUNDS = "other_rounds"
INVALIDATED = "invalidated"
IN_TABLES = (CURRENT, STALE)
_LISTED_COMMANDS = 3


class NoValidRunError(files.StoreError):
    """A table would be empty, because all of its runs are invalidated."""


def load(
    folder: files.Place,
    table: str = "rounds",
    where: Mapping[str, Any] | None = None,
    *,
    replaced: bool = False,
) -> pd.DataFrame:
    """Read one sweep like `fedscale.load`, but without unselected runs and without warnings.

    With `replaced`, each model instance has its own hash, as is needed to rebuild its run.

    Raises:
        NoValidRunError: Without `replaced`, only invalidated runs are left.
    """
    reading.check_table(table)

    def read() -> pd.DataFrame:
        sweep = StoredSweep(folder)
        if not replaced and sweep.why_empty:
            raise NoValidRunError(sweep.why_empty)
        return sweep.select(table, where, replaced, exact_hashes=replaced)

    return reading.retry_read(read)


def shown_statuses(where: Mapping[str, Any]) -> list[str]:
    """Return the statuses that count under a filter, which may ask for another number of rounds."""
    return [*IN_TABLES, OTHER_ROUNDS] if "rounds" in where else [*IN_TABLES]


def why_empty(folder: files.Place) -> str:
    """Return the message of the `NoValidRunError` that loading a sweep raises, or ""."""
    return reading.retry_read(lambda: StoredSweep(folder).why_empty)


def load_runs(folder: files.Place, table: str, run_ids: Collection[str]) -> pd.DataFrame:
    """Read the given runs even if they are superseded or unselected, but warn of invalidated ones.

    Raises:
        NoValidRunError: All of the stored ones are invalidated.
    """

    def read() -> pd.DataFrame:
        sweep = StoredSweep(folder)
        valid_ids = set(run_ids) - sweep.invalidated.keys()
        if note := sweep.invalidated_note(run_ids):
            if valid_ids.isdisjoint(sweep.versions):
                raise NoValidRunError(note)
            warnings.warn(note, stacklevel=6)  # This is the caller of `Sweep.runs` or the like.
        return sweep.select(table, {"run_id": valid_ids}, replaced=True, exact_hashes=True)

    return reading.retry_read(read)


def with_common_hashes(
    folders: Sequence[files.Place], tables: Sequence[pd.DataFrame]
) -> list[pd.DataFrame]:
    """Given a table from each of several sweeps, show one hash for the instances of one model."""
    import pandas as pd

    hashes = [set(table[variants.KEY].dropna()) for table in tables if variants.KEY in table]
    if len(hashes) < 2 or len(set[str]().union(*hashes)) < 2:
        return list(tables)
    sweeps = [StoredSweep(folder) for folder in folders if reading.is_sweep(folder)]
    versions = {}
    for sweep in sweeps:
        for run_id, stored in sweep.versions.items():
            codes = (sweep._shown_hashes.get(version, version.code) for version in stored)
            pairs = zip(stored, codes, strict=True)
            versions[run_id] = tuple(version._replace(code=code) for version, code in pairs)
    runs = pd.concat([sweep._poolable_runs for sweep in sweeps]).drop_duplicates("run_id")
    lineages = Lineages([use for sweep in sweeps for use in sweep.uses])
    common = variants.shown_hashes(runs, versions, lineages)
    return [variants.with_hashes(table, common) for table in tables]


def split_folder(folder: files.Place) -> tuple[str, str]:
    """Return the results folder that contains a sweep's folder, and the sweep's name."""
    path, mark, query = str(folder).partition("?")
    if "://" not in path:
        return posixpath.split(files.locate(folder)[1])
    root, name = posixpath.split(path.rstrip("/"))
    return root + mark + query, name


class _Change(NamedTuple):
    """Why a version is outdated, such as ("the code of Rule", "now 3f2a81c0")."""

    subject: str
    description: str


class StoredSweep:
    """A sweep's runs as they were stored at one moment, with the status of each."""

    def __init__(self, folder: files.Place, opened: dict[str, StoredSweep] | None = None) -> None:
        """Read a sweep. `opened` holds the other sweeps of a chain of warm starts, by name."""
        self.folder = folder
        self._opened = opened or {}
        self.root, self.name = split_folder(folder)
        self._stored = reading.retry_read(lambda: reading.open_runs(folder))
        stored_runs = self._stored.runs
        self.versions: dict[str, tuple[Version, ...]] = dict(
            zip(stored_runs["run_id"].tolist(), versions.of_runs(stored_runs), strict=True)
        )
        """The custom components of each run, by run ID."""
        pairs = zip(self.versions.items(), inputs.of_runs(stored_runs), strict=True)
        self._as_stored = {run_id: code + inputs for (run_id, code), inputs in pairs}
        self._distinct = set[Version]().union(*{*self._as_stored.values()})
        self._known_changes: dict[Version, _Change | None] = {}

    @cached_property
    def _moved(self) -> dict[Version, Version]:
        """The files whose content a later command has read from another location."""
        uses = [use for use in self.uses if use.is_recorded and use.version.is_input]
        in_order = [use.version for use in sorted(uses, key=lambda use: use.time)]
        last = {(each.slot, each.options, each.code): each for each in in_order}
        pairs = ((old, last.get((old.slot, old.options, old.code), old)) for old in self._distinct)
        return {old: new for old, new in pairs if new != old}

    @cached_property
    def dependencies(self) -> dict[str, tuple[Version, ...]]:
        """The custom components and the files of each run, by run ID."""
        if not self._moved:
            return self._as_stored
        return {
            run_id: tuple(self._moved.get(version, version) for version in versions)
            for run_id, versions in self._as_stored.items()
        }

    @cached_property
    def _in_use(self) -> list[Version]:
        return sorted({self._moved.get(version, version) for version in self._distinct})

    @cached_property
    def was_edited(self) -> bool:
        """Whether this sweep has used a later version of some run's code or files."""
        return any(map(self._lineages.has_successor, self._in_use))

    @cached_property
    def runs(self) -> pd.DataFrame:
        """All stored runs, with their status in `COLUMN` and one name for each component."""
        stored = self._stored.runs
        kept = self._verdict.kept
        shown = kept
        if self._selections:
            is_winner = stored["run_id"].isin(list(selections_by_run_id(self._selections, stored)))
            shown = self._judge(stored[is_winner]).kept
        statuses = []
        for run_id, used in self.dependencies.items():
            if run_id not in shown:
                statuses.append(UNSELECTED if run_id in kept else SUPERSEDED)
            elif run_id in self._with_other_rounds:
                statuses.append(OTHER_ROUNDS)
            elif run_id in self.invalidated:
                statuses.append(INVALIDATED)
            elif not self._changes.keys().isdisjoint(used):
                statuses.append(STALE)
            else:
                statuses.append(CURRENT)
        return self._with_one_name(stored.assign(**{COLUMN: statuses}))

    @cached_property
    def _commands(self) -> list[Command]:
        return COMMANDS.read(self.folder)

    @cached_property
    def _with_other_rounds(self) -> set[str]:
        lengths = self._stored.runs.filter(["rounds"]).nunique()
        if not (lengths > 1).any():
            return set()
        return requests.with_other_rounds(self._commands, self.versions)

    @property
    def retired(self) -> set[str]:
        """The IDs of the runs that `--fresh` has outdated, and that no command will replace."""
        return self._stored.run_index.retired

    @cached_property
    def invalidated(self) -> dict[str, str]:
        """Why each run that a correction or replaced images affect may be wrong, by run ID.

        It includes the superseded and unselected runs among them.
        """
        corrected = invalidated.find(self.folder, *self._stored)
        return images.replaced(self._stored.runs) | corrected

    @property
    def why_empty(self) -> str:
        """The note on the invalidated runs if tables have no other run to show, or else ""."""
        is_empty = self.invalidated and self.in_tables.empty
        return self.invalidated_note(self.invalidated) if is_empty else ""

    def invalidated_note(self, run_ids: Collection[str]) -> str:
        """Say that the invalidated runs among `run_ids` are left out, and why; "" if none is."""
        causes = [self.invalidated[run_id] for run_id in self.invalidated.keys() & run_ids]
        if not causes:
            return ""
        count = "1 invalidated run" if len(causes) == 1 else f"{len(causes)} invalidated runs"
        first, *others = sorted(set(causes))
        further = f" (and for {len(others)} other reason(s))" if others else ""
        return (
            f"'{self.name}' leaves out {count} that may be wrong, because {first}{further}. Repeat "
            "their command to train them again, or read them with fs.load(FOLDER, replaced=True)."
        )

    @cached_property
    def _selections(self) -> list[tuning.Selection]:
        return tuning.read(self.folder)

    @cached_property
    def _verdict(self) -> reruns.Verdict:
        return self._judge(self._stored.runs)

    @property
    def in_tables(self) -> pd.DataFrame:
        """The runs that tables show."""
        return self.runs[self.runs[COLUMN].isin(IN_TABLES)]

    @cached_property
    def left_out(self) -> pd.DataFrame:
        """The completed or invalidated runs that tables leave out, unless they show a copy."""
        runs = self.runs
        is_left_out = ~runs[COLUMN].isin(IN_TABLES) & (runs["status"] == "completed")
        is_left_out |= runs[COLUMN] == INVALIDATED
        return runs[is_left_out & ~runs["run_id"].isin(self._verdict.copied)]

    @cached_property
    def variants(self) -> list[variants.Variants]:
        """The groups of runs in tables that only a hash of custom code tells apart."""
        return variants.find(self.in_tables, self.versions, self._shown_hashes)

    @cached_property
    def _shown_hashes(self) -> dict[Version, str]:
        if len(self._distinct) < 2:
            return {}
        return variants.shown_hashes(self._poolable_runs, self.versions, self._lineages)

    @property
    def _poolable_runs(self) -> pd.DataFrame:
        if self.trials or self._selections:  # These are recognized by their exact settings.
            return self.runs.iloc[:0]
        return self.in_tables

    @cached_property
    def superseded(self) -> set[str]:
        """The IDs of the superseded runs."""
        return set(self.runs.loc[self.runs[COLUMN] == SUPERSEDED, "run_id"])

    @cached_property
    def with_other_key(self) -> set[str]:
        """The superseded runs whose privacy key no shown run of their method and seed has."""
        if not reruns.key_varies(self.runs):
            return set()
        columns = ["method", "seed", "privacy.sha256"]
        shown = set(self.in_tables[columns].itertuples(index=False))
        keyed = self.runs[self.runs["run_id"].isin(self.superseded)].dropna(subset=columns)
        pairs = zip(keyed["run_id"], keyed[columns].itertuples(index=False), strict=True)
        return {run_id for run_id, values in pairs if values not in shown}

    @cached_property
    def overwritten(self) -> dict[str, Version]:
        """The superseded runs that have read a file's earlier content, each with that version.

        The later content may be a correction, or a program may have reused the file's name.
        """
        outdated = set(filter(self._lineages.age, self._in_use))
        return {
            run_id: version
            for run_id in sorted(self.superseded)
            for version in self.dependencies[run_id]
            if version.is_input and version in outdated
        }

    @cached_property
    def trials(self) -> dict[str, trials.Trial]:
        """The trial of each run that belongs to a search, by run ID."""
        return trials.find(self.folder, self._stored.runs)

    def select(
        self,
        table: str,
        where: Mapping[str, Any] | None,
        replaced: bool,
        *,
        exact_hashes: bool = False,
    ) -> pd.DataFrame:
        """Return the rows of a result table; the arguments are those of `load`."""
        runs = self.runs
        if not replaced:
            runs = runs[runs[COLUMN].isin(shown_statuses(where or {}))]
        runs = self._with_one_source(runs)
        shown_hashes = {} if exact_hashes else self._shown_hashes
        if shown_hashes:
            runs = frames.sort_runs(variants.with_hashes(runs, shown_hashes))
        if table == "runs":
            runs = trials.numbered(runs, self.trials)
        wanted = {key: frames.as_list(values) for key, values in (where or {}).items()}
        for stored, shown in self._respelled.items():
            if stored.location in wanted.get(reruns.name_key(stored), ()):
                wanted[reruns.name_key(stored)].append(shown.location)
        for version in self._in_use:
            if version.code in wanted.get(inputs.WARM_START, ()):
                wanted[inputs.WARM_START].append(self._lineages.extension(version))
        for version, code in shown_hashes.items():
            if version.code in wanted.get(version.hash_key, ()):
                wanted[version.hash_key].append(code)
        return reading.select(self._stored._replace(runs=runs), table, wanted)

    def stale_notes(self, run_ids: Collection[str]) -> list[str]:
        """Describe the stale runs among `run_ids` and how to rerun them."""
        if not self._changes:
            return []
        may_be_stale = self.runs[COLUMN].isin([STALE, UNSELECTED])
        stale = self.runs[may_be_stale & self.runs["run_id"].isin(list(run_ids))]
        if stale.empty:
            return []
        is_obsolete = stale["method"].isin(self._removed_methods())
        notes = [
            f"The trials of {method} in '{self.name}' are stale, and no table uses them."
            for method in stale.loc[is_obsolete, "method"].unique()
        ]
        stale = stale[~is_obsolete]
        log = CommandLog(self.folder)
        lines: dict[_Change, list[str]] = defaultdict(list)
        old_hashes: dict[_Change, set[str]] = defaultdict(set)
        for run_id, start in zip(stale["run_id"], stale["start"].fillna(""), strict=True):
            commands = log.of_run(run_id, start)
            for version in self.dependencies[run_id]:
                if change := self._changes.get(version):
                    lines[change].append(commands[-1].line if commands else "")
                    old_hashes[change].add(version.code[:SHORT_HASH])
        for change, of_runs in lines.items():
            count = "1 run" if len(of_runs) == 1 else f"{len(of_runs)} runs"
            hashes = f"{', '.join(sorted(old_hashes[change]))}, {change.description}"
            notes.append(
                f"{count} in '{self.name}' used an earlier version of "
                f"{change.subject} ({hashes}). {_how_to_rerun(of_runs)}"
            )
        return notes

    def _removed_methods(self) -> set[str]:
        """Return the methods of these tuning trials that their tuned sweep no longer has."""
        if not (self.name.endswith(trials.VALIDATION) and trials.has_searches(self.folder)):
            return set()
        selections = tuning.read(files.join(self.root, self.name.removesuffix(trials.VALIDATION)))
        return set(self.runs["method"]) - {each.content["method"] for each in selections}

    @cached_property
    def rivals(self) -> dict[Version, list[str]]:
        """The hashes that neither precede nor follow each up-to-date version, if there are any."""
        found = {version: self._all_lineages.rivals(version) for version in self._in_use}
        return {version: hashes for version, hashes in found.items() if hashes}

    def warm_start_sources(self, version: Version) -> list[tuple[StoredSweep, list[str]]]:
        """Return the sweep and the IDs of each set of stored runs that has a version's weights."""
        source = self._source_sweep(version.location) if version.slot == inputs.WARM_START else None
        if source is None:
            return []
        groups = self._recorded_sources(version)
        if not groups and _is_elsewhere(version.location, source.folder):
            return []
        if not groups:  # The latest run of each seed is the most likely one.
            runs = self._candidate_sources(source, version).sort_values("start")
            keys = list(runs.filter(["seed", "data.test_client", FOLD]))
            groups = {tuple(runs.drop_duplicates(keys, keep="last")["run_id"])}
        stored = ([each for each in group if each in source.versions] for group in sorted(groups))
        return [(source, run_ids) for run_ids in stored if run_ids]

    def possible_sources(self, version: Version) -> set[str]:
        """Return the IDs of all runs, in any sweep, whose weights a warm start may have read."""
        if groups := self._recorded_sources(version):
            return set[str]().union(*groups)
        source = self._source_sweep(version.location)
        return set(self._candidate_sources(source, version)["run_id"]) if source else set()

    def _recorded_sources(self, version: Version) -> set[tuple[str, ...]]:
        return {tuple(use.sources) for use in self.uses if use.version == version and use.sources}

    def _candidate_sources(self, source: StoredSweep, version: Version) -> pd.DataFrame:
        """Return the matching runs that precede a warm start whose sources are not recorded."""
        own = self._stored.runs[[version in each for each in self.dependencies.values()]]
        runs = source._stored.runs
        is_earlier = runs["start"].fillna("") <= own["start"].fillna("").min()
        runs = runs[
            is_earlier & (runs["status"] == "completed") & ~runs["run_id"].isin(own["run_id"])
        ]
        if selected := version.options.partition("=")[2]:
            runs = runs[(runs["run_id"] == selected) | (runs["method"] == selected)]
        return runs

    def _source_sweep(self, location: str) -> StoredSweep | None:
        """Open the sweep of that name in this results folder, which may have moved since."""
        name = split_folder(location)[1]
        if name == self.name:
            return self
        self._opened[self.name] = self
        if name not in self._opened:
            with suppress(files.StoreError):
                self._opened[name] = StoredSweep(files.join(self.root, name), self._opened)
        return self._opened.get(name)

    def _judge(self, runs: pd.DataFrame) -> reruns.Verdict:
        if self.retired:
            runs = runs[~runs["run_id"].isin(self.retired)]
        was_edited = self.was_edited
        if not (was_edited or reruns.may_have_versions(runs) or reruns.evaluation_varies(runs)):
            return reruns.Verdict(set(runs["run_id"].tolist()), copied=set())
        trials = self.trials if was_edited else {}
        tuned_keys = {}
        if was_edited:
            unrecorded = self._without_history()
            tuned_keys = find(self.folder, runs, self._selections, unrecorded)
        requested = requests.last_requests(self._commands) if reruns.key_varies(runs) else {}
        return reruns.judge(
            runs, self.dependencies, self._lineages, self._preferred, trials, tuned_keys, requested
        )

    def _without_history(self) -> set[str]:
        """Return the runs with an outdated version whose uses have recorded no history."""
        outdated = set(filter(self._lineages.age, self._in_use))
        outdated -= {use.version for use in self.uses if use.steps}
        return {run_id for run_id, each in self.dependencies.items() if outdated.intersection(each)}

    @cached_property
    def _preferred(self) -> list[str]:
        return reruns.read_preferred(self.folder)

    @cached_property
    def uses(self) -> list[Use]:
        """The uses of custom code and files in this sweep."""
        if not self._distinct:
            return []
        recorded = USES.read(self.folder)
        if self._distinct <= {use.version for use in recorded}:
            return recorded
        by_row = list(self._as_stored.values())
        return versions.with_unrecorded(recorded, self._stored.runs, by_row, self._preferred)

    @cached_property
    def _lineages(self) -> Lineages:
        return Lineages(self.uses)

    @cached_property
    def _all_lineages(self) -> Lineages:
        others = versions.in_other_sweeps(self.root, self.name)
        has_code = not all(version.is_input for version in self._distinct)
        for name in [name for name, uses in others.items() if has_code and not uses]:
            folder = files.join(self.root, name)
            with suppress(files.StoreError, json.JSONDecodeError):
                if not COMMANDS.paths(folder) and reading.is_sweep(folder):  # It records no uses.
                    others[name] = StoredSweep(folder).uses
        return Lineages(self.uses, others)

    @cached_property
    def _changes(self) -> dict[Version, _Change]:
        """This sweep's versions that a later command in the results folder has outdated."""
        return {version: change for version in self._in_use if (change := self._change(version))}

    def _change(self, version: Version) -> _Change | None:
        if version not in self._known_changes:
            self._known_changes[version] = None  # This ends any cycle of warm starts.
            self._known_changes[version] = self._find_change(version)
        return self._known_changes[version]

    def _find_change(self, version: Version) -> _Change | None:
        lineages = self._all_lineages
        if lineages.age(version):
            latest = lineages.latest(version)
            return _Change(describe(latest), f"now {latest.code[:SHORT_HASH]}")
        if edited := lineages.edited_dependencies(version):
            return _Change(describe(version), f"before {edited[0]} changed")
        inherited = None
        for source, run_ids in self.warm_start_sources(version):
            versions = (each for run_id in run_ids for each in source.dependencies[run_id])
            cause = next(filter(None, map(source._change, versions)), None)
            if cause is None:  # Up-to-date runs have the same weights.
                return None
            advice = f"before {cause.subject} changed; bring '{source.name}' up to date first"
            inherited = _Change(describe(version), advice)
        return inherited

    @cached_property
    def _respelled(self) -> dict[Version, Version]:
        """The versions that later runs refer to by another name, each with that name."""
        respelled = {}
        in_use = set(self._in_use)
        for stored in sorted(self._distinct):
            version = self._moved.get(stored, stored)
            history = [use.version for use in self._lineages.history(version)]
            if not self._lineages.age(version):  # Versions that one command compared stay apart.
                history = [other for other in history if other.code == version.code]
            name = next(other.name for other in history if other in in_use)
            if name != stored.name:
                respelled[stored] = stored._replace(name=name)
        return respelled

    def _with_one_source(self, runs: pd.DataFrame) -> pd.DataFrame:
        """Show one hash for a source that has only gained seeds, so that tables pool the seeds."""
        extended = [version for version in self._in_use if self._lineages.extension(version)]
        # Winners and trials are recognized by their exact settings.
        if not extended or self.trials or self._selections:
            return runs
        runs = runs.copy()
        for version in extended:
            # Any other seed has started from a saved run that depends on the number of those runs.
            seeds = list(map(seed_of, self.possible_sources(version)))
            rows = (runs[version.slot] == version.code) & runs["seed"].isin(seeds)
            rows &= runs[COLUMN] != SUPERSEDED
            latest = self._lineages.extension(version)
            runs.loc[rows, version.slot] = latest
            runs.loc[rows, "config"] = runs.loc[rows, "config"].str.replace(version.code, latest)
        return frames.sort_runs(runs)

    def _with_one_name(self, runs: pd.DataFrame) -> pd.DataFrame:
        """Rename components in place, so that grouping by their name keeps their runs together."""
        for stored, shown in self._respelled.items():
            rows = [stored in versions for versions in self._as_stored.values()]
            runs.loc[rows, reruns.name_key(stored)] = shown.location
            runs.loc[rows, "config"] = [_renamed(text, shown) for text in runs.loc[rows, "config"]]
        return frames.sort_runs(runs) if self._respelled else runs


def describe(version: Version) -> str:
    """Name a version's component or file in a sentence, without the folders of this machine."""
    if not version.is_input:
        return f"the code of {version.class_name}"
    name = posixpath.basename(version.location.partition("?")[0].rstrip("/"))
    return f"the weights from {name}" if version.slot == inputs.WARM_START else name


def _is_elsewhere(location: str, folder: files.Place) -> bool:
    """Return whether `location` is an existing folder other than `folder`."""
    return os.path.isdir(location) and os.path.realpath(location) != os.path.realpath(folder)


def _renamed(config_text: str, version: Version) -> str:
    config = json.loads(config_text)
    reruns.set_name(config, version)
    return json.dumps(config, sort_keys=True, separators=(",", ":"))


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
