"""Decide which stored copy of each run counts.

A run ID can be stored several times: by successive attempts, by both sides of a merged folder, or
in a pack and in the files that were packed. The choice depends only on the set of files, so every
reader agrees, and so do both directions of a merge. In order, it prefers the copy that

1. is completed and has all its rows;
2. has a checkpoint, among completed copies;
3. has diverged or was pruned, unless a later attempt is continuing it;
4. belongs to the later attempt;
5. lies in a pack, and in the later one.

Once a run's replacement by `--fresh` has finished, even by diverging, its outdated copies drop out.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import NamedTuple

import pyarrow as pa

from fedscale.store.checkpoints import checkpoint_files
from fedscale.store.io import files
from fedscale.store.parquet import replacements
from fedscale.store.parquet.listing import DamagedFileError, Listing, RunFile, without_overlaps
from fedscale.store.parquet.schemas import SCHEMAS
from fedscale.store.parquet.tables import read, read_file, select_runs

ATTEMPT = "attempt_id"
COLUMNS = ("run_id", ATTEMPT, "status", "steps")
"""The columns of the `runs` table on which the choice depends."""
_CUT_SHORT = ("diverged", "pruned")
"""The statuses of runs that have a final result without all their rounds."""


class Copy(NamedTuple):
    """One stored copy of a run: a row of the `runs` table, and the file that holds it."""

    run_id: str
    attempt: str
    status: str
    steps: int
    file: RunFile

    @property
    def pack(self) -> str:
        """The file name of the copy's pack, or "" if the copy has files of its own."""
        return "" if self.file.run_id else self.file.path.rpartition("/")[2]


class RunIndex:
    """The copy of each run that counts, given some files of the `runs` table and their rows."""

    def __init__(self, listing: Listing, records: Mapping[RunFile, pa.Table]) -> None:
        self.listing = listing
        self.records = records
        self.copies: dict[str, list[Copy]] = {}
        """All copies, by run ID."""
        for file, rows in records.items():
            columns = [rows["run_id"].cast(pa.string()), *(rows[name] for name in COLUMNS[1:])]
            values = (column.to_pylist() for column in columns)
            for run_id, attempt, status, steps in zip(*values, strict=True):
                owner = file.attempt if file.run_id else attempt or ""
                copy = Copy(run_id, owner, status, steps or 0, file)
                self.copies.setdefault(run_id, []).append(copy)
        self.chosen = {run_id: self._choose(copies) for run_id, copies in self.copies.items()}
        """The copy that counts, by run ID."""

    @classmethod
    def read(cls, listing: Listing, columns: Sequence[str] = COLUMNS) -> RunIndex:
        """Read the listed runs. The `columns` must include `COLUMNS`; () stands for all."""
        paths = [*listing.packs["runs"].values(), *listing.run_files["runs"]]
        tables = read(listing.system, "runs", paths, columns)
        return cls(listing, dict(zip(paths, tables, strict=True)))

    @classmethod
    def read_undamaged(cls, listing: Listing, columns: Sequence[str] = COLUMNS) -> RunIndex:
        """Like `read`, but leave out the unpacked copies of any run with a damaged record."""
        packs = list(listing.packs["runs"].values())
        records = dict(zip(packs, read(listing.system, "runs", packs, columns), strict=True))
        damaged_ids = set()

        def add_record(file: RunFile) -> None:
            try:
                records[file] = read_file(listing.system, "runs", file, columns)
            except DamagedFileError, files.MissingResultError:
                damaged_ids.add(file.run_id)

        files.map_in_threads(listing.system, add_record, listing.run_files["runs"])
        kept = {file: rows for file, rows in records.items() if file.run_id not in damaged_ids}
        return cls(listing, kept)

    def _choose(self, copies: Sequence[Copy]) -> Copy:
        if len(copies) == 1:
            return copies[0]
        copies = self._counting_replacements(copies) or copies
        preferred = [copy for copy in copies if self.is_completed(copy)]
        if len({copy.attempt for copy in preferred}) > 1:
            saved = [copy for copy in preferred if (copy.run_id, copy.attempt) in self._checkpoints]
            preferred = saved or preferred
        if not preferred:
            # A run is unpacked before it is continued.
            latest = max((copy.attempt for copy in copies if not copy.pack), default="")
            stopped = (copy for copy in copies if copy.status in _CUT_SHORT)
            preferred = [copy for copy in stopped if copy.pack or copy.attempt == latest]
        return max(preferred or copies, key=lambda copy: (copy.attempt, copy.pack, copy.file.path))

    def _counting_replacements(self, copies: Sequence[Copy]) -> list[Copy]:
        """Return the copies that replace a run's outdated ones, if they count already."""
        if len({copy.attempt for copy in copies}) == 1:
            return []
        last_outdated = self.outdated_attempts.get(copies[0].run_id)
        if last_outdated is None:
            return []
        later = [copy for copy in copies if copy.attempt > last_outdated]
        has_finished = any(self.is_completed(copy) or copy.status in _CUT_SHORT for copy in later)
        return later if has_finished or replacements.are_shown.get() else []

    @cached_property
    def outdated_attempts(self) -> dict[str, str]:
        """The last outdated attempt of each run that `--fresh` has been applied to."""
        return replacements.read(self.listing.system, self.listing.folder)

    @cached_property
    def outdated(self) -> set[str]:
        """The runs, with any status, whose chosen copy precedes a `--fresh` that applies to it."""
        return self._chosen_up_to(self.outdated_attempts)

    @cached_property
    def retired(self) -> set[str]:
        """The outdated runs that a later command has not asked for."""
        listing = self.listing
        attempts = replacements.read(listing.system, listing.folder, only_retired=True)
        return self._chosen_up_to(attempts)

    def _chosen_up_to(self, attempts: Mapping[str, str]) -> set[str]:
        run_ids = attempts.keys() & self.chosen.keys()
        return {run_id for run_id in run_ids if self.chosen[run_id].attempt <= attempts[run_id]}

    def awaits_replacement(self, run_id: str) -> bool:
        """Return whether a run's completed copy counts only until its replacement has finished."""
        copy = self.chosen.get(run_id)
        if copy is None or run_id not in self.outdated_attempts:
            return False
        return copy.attempt <= self.outdated_attempts[run_id] and self.is_completed(copy)

    def is_completed(self, copy: Copy) -> bool:
        """Return whether a copy has the status "completed" and the files for all its rounds."""
        if copy.status != "completed":
            return False
        if not copy.steps:
            return True
        if copy.pack:
            return all(copy.pack in self.listing.packs[table] for table in ("rounds", "clients"))
        return self.reaches(copy, copy.steps)

    def reaches(self, copy: Copy, last: int) -> bool:
        """Return whether an unpacked copy has the rounds 1 to `last`, and has evaluated `last`."""
        covered = 0  # Rounds 1 to `covered` are stored without a gap.
        for file in self.own_files(copy, "rounds"):
            if max(file.first, 1) == covered + 1:  # A warm start may have a round 0.
                covered = file.last
        client_files = self.own_files(copy, "clients")
        return covered >= last and any(file.first <= last <= file.last for file in client_files)

    @cached_property
    def _checkpoints(self) -> set[tuple[str, str]]:
        names = checkpoint_files.main_files(self.listing.system, self.listing.folder)
        return set(map(checkpoint_files.owner, names))

    @cached_property
    def _run_files(self) -> dict[tuple[str, str, str], list[RunFile]]:
        grouped = defaultdict(list)
        for table, run_files in self.listing.run_files.items():
            for file in run_files:
                grouped[table, file.run_id, file.attempt].append(file)
        return grouped

    def own_files(self, copy: Copy, table: str) -> list[RunFile]:
        """Return an unpacked copy's files of a table, in the order of their rounds."""
        run_files = self._run_files.get((table, copy.run_id, copy.attempt), [])
        return without_overlaps(run_files, [copy.run_id])

    def read_own_files(self, copy: Copy) -> dict[str, list[pa.Table]]:
        """Return an unpacked copy's rows by table. The index must have all columns."""
        results = {"runs": [self.records[copy.file]]}
        for table in SCHEMAS.keys() - results.keys():
            results[table] = read(self.listing.system, table, self.own_files(copy, table))
        return results

    def by_pack(self, run_ids: Iterable[str]) -> dict[str, set[str]]:
        """Group those of `run_ids` whose chosen copy is packed by their pack's file name."""
        grouped = defaultdict(set)
        for run_id in self.chosen.keys() & run_ids:
            if pack := self.chosen[run_id].pack:
                grouped[pack].add(run_id)
        return dict(sorted(grouped.items()))

    def unpacked(self, run_ids: Iterable[str]) -> list[Copy]:
        """Return the chosen copies of `run_ids` that are not packed, sorted by run ID."""
        copies = (self.chosen[run_id] for run_id in self.chosen.keys() & run_ids)
        return sorted(copy for copy in copies if not copy.pack)

    def chosen_records(self) -> list[pa.Table]:
        """Return the rows of the `runs` table that count."""
        run_ids = defaultdict(list)
        for copy in self.chosen.values():
            run_ids[copy.file].append(copy.run_id)
        return [
            rows if len(rows) == len(run_ids[file]) else select_runs(rows, run_ids[file])
            for file, rows in self.records.items()
            if file in run_ids
        ]
