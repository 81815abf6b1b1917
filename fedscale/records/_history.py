"""Read the evaluations of single runs while their sweep is being written and compacted.

A run first writes its rows of the tables `runs`, `rounds` and `clusters` to its own Parquet files
in the folder `LIVE`. After it ends, the rows are moved into a pack, which holds many runs. A pack
has one file per table, such as runs/NAME and rounds/NAME. A run can be packed while it is read.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import isnan
from typing import Any, NamedTuple

import pyarrow as pa
import pyarrow.compute as pc

from fedscale.records import files
from fedscale.records._nested import leaves
from fedscale.records.listing import (
    LIVE,
    RunFile,
    folder_of,
    is_pack,
    list_live_files,
    list_results,
    without_overlaps,
)
from fedscale.records.tables import read_file, select_runs

Evaluations = dict[int, dict[str, float]]
"""The metrics of each evaluated round, in the order of the rounds."""


@dataclass(frozen=True)
class StoredRun:
    """A run's settings by dotted key, its evaluations, and further fields of the `runs` table."""

    run_id: str
    settings: Mapping[str, Any]
    evaluations: Evaluations
    status: str
    reason: str
    start: str
    seconds: float


class _KnownPack(NamedTuple):
    """The runs of a pack, and the (size, modification time) of its file when they were listed."""

    stamp: tuple[int, int]
    run_ids: list[str]


class History:
    """Reads runs by ID, from their own files or from their packs.

    A caller first asks `stored` which runs have results, and then calls `read` for each of them.
    `read` calls `_read_once`, and repeats that if the run was packed meanwhile. All rows come
    through `_read_parts`, which chooses between `_read_pack` and `_read_own_files`.
    """

    def __init__(self, root: str, sweep: str) -> None:
        self.system, self.folder = folder_of(root, sweep)  # `system` is a PyArrow file system.

        # `_index_packs` maintains these two, so that a read needs to open only one pack.
        self._known_packs: dict[str, _KnownPack] = {}
        """The packs whose runs have been listed, by file name."""
        self._pack_of_run: dict[str, str] = {}
        """The file name of the pack that holds each run, by run ID."""

        self._cached_tables: dict[str, pa.Table] = {}
        """The tables of the pack that was read last, by path."""
        self._first_release_files: dict[tuple[str, str], list[RunFile]] = {}
        """The files of runs that the first release wrote, by (table, run ID); `stored` finds them.

        That release had no packs, and kept each run's own files outside the folder `LIVE`.
        """

    def stored(self, run_ids: Iterable[str]) -> list[str]:
        """Return those of `run_ids` that have results, in the order that is fastest to read."""
        listing = list_results(self.system, self.folder)
        # For each table, `listing.run_files` lists the files that belong to a single run.
        self._first_release_files = _files_outside_live(listing.run_files)
        unpacked_ids = {file.run_id for file in listing.run_files["runs"]}
        self._index_packs()
        found = (
            run_id for run_id in run_ids if run_id in unpacked_ids or run_id in self._pack_of_run
        )
        # Sorting by pack lets consecutive reads reuse the pack that is in `_cached_tables`.
        return sorted(found, key=lambda run_id: self._pack_of_run.get(run_id, ""))

    def read(self, run_id: str, after: int = -1) -> StoredRun:
        """Return a stored run with its evaluations of the rounds later than `after` (−1: all).

        Raises:
            StoreError: The run is not stored, or a file cannot be read.
        """
        if run_id in self._pack_of_run:
            return self._read_once(run_id, after)

        # The run has its own files, but another process may pack it during this read. That process
        # writes the pack first, and then deletes the files.
        try:
            from_own_files = self._read_once(run_id, after)
        except files.StoreError:
            self._index_packs()
            if run_id not in self._pack_of_run:
                raise
            # A file was deleted before it could be read, so the pack is read instead.
            return self._read_once(run_id, after)
        self._index_packs()
        if run_id in self._pack_of_run:
            # Files that were deleted before they could be listed cause no error, but their rows are
            # missing. The pack has all of them.
            return self._read_once(run_id, after)
        return from_own_files

    def _index_packs(self) -> None:
        """Bring `_pack_of_run` up to date, reading only the packs that have changed."""
        infos = files._list_folder(self.system, f"{self.folder}/runs")
        stamps = {
            info.base_name: (info.size, info.mtime_ns) for info in infos if is_pack(info.base_name)
        }

        # Forget the packs that have changed or disappeared.
        outdated = [
            name for name, pack in self._known_packs.items() if stamps.get(name) != pack.stamp
        ]
        for name in outdated:
            outdated_pack = self._known_packs.pop(name)
            for run_id in outdated_pack.run_ids:
                self._pack_of_run.pop(run_id, None)

        # List the runs of the packs that are new or have changed.
        for name in stamps.keys() - self._known_packs.keys():
            file = RunFile(f"{self.folder}/runs/{name}")
            run_ids = read_file(self.system, "runs", file, ["run_id"])["run_id"].to_pylist()
            self._pack_of_run.update(dict.fromkeys(run_ids, name))
            self._known_packs[name] = _KnownPack(stamps[name], run_ids)
            self._cached_tables = {}  # It may hold an older version of this pack.

    def _read_once(self, run_id: str, after: int) -> StoredRun:
        """Read a run from its pack if one is known, and otherwise from its own files."""
        # The status is read first: once it says that the run has ended, all its rounds are stored.
        run_rows = self._rows("runs", run_id)
        if not run_rows:
            raise files.MissingResultError(f"{self.folder}: the run {run_id} is not stored")
        run_row = run_rows[0]
        if run_row["steps"] == 0:  # A run without rounds only groups its clients into clusters.
            evaluations = self._clustering_evaluations(run_id, after)
        else:
            evaluations = self._round_evaluations(run_id, after)
        # `leaves` flattens the nested configuration into (dotted key, value) pairs.
        settings = dict(leaves(json.loads(run_row["config"])))
        status, reason, start = (run_row[name] or "" for name in ("status", "reason", "start"))
        seconds = run_row["seconds"] or 0.0
        return StoredRun(run_id, settings, evaluations, status, reason, start, seconds)

    def _clustering_evaluations(self, run_id: str, after: int) -> Evaluations:
        """Return the scores of the clustering that a run chose, as the evaluation of round 0."""
        # The table has a row for each clustering that the run tried, and one of them is chosen.
        chosen = [row for row in self._rows("clusters", run_id) if row["chosen"]]
        if after >= 0:  # The caller wants only later rounds than round 0, and there are none.
            return {}
        # The result is {0: scores}, or {} if the run has not stored its choice yet.
        return dict(enumerate(map(_numbers, chosen)))

    def _round_evaluations(self, run_id: str, after: int) -> Evaluations:
        """Return the metrics of a run's evaluated rounds that are later than `after`."""
        parts = self._read_parts("rounds", run_id, after)
        # The table also has rows for the rounds without an evaluation. In those rows, both the
        # duration of the evaluation and the accuracy are null.
        is_evaluated = pc.field("measure_seconds").is_valid() | pc.field("accuracy_mean").is_valid()
        is_wanted = is_evaluated & (pc.field("round") > after)
        rows = [row for part in parts for row in part.filter(is_wanted).to_pylist()]
        rows.sort(key=lambda row: row["round"])
        return {row["round"]: _numbers(row) for row in rows}

    def _rows(self, table: str, run_id: str) -> list[dict[str, Any]]:
        """Return all of a run's rows of a table."""
        return [row for part in self._read_parts(table, run_id) for row in part.to_pylist()]

    def _read_parts(self, table: str, run_id: str, after: int = -1) -> list[pa.Table]:
        """Return a run's rows of a table, as one Arrow table for each file that was read.

        Files that hold no round later than `after` may be skipped. The default skips none.
        """
        pack_name = self._pack_of_run.get(run_id)
        if not pack_name:
            return self._read_own_files(table, run_id, after)
        rows_of_all_runs = self._read_pack(table, pack_name)
        if rows_of_all_runs is None:
            return []
        return [select_runs(rows_of_all_runs, [run_id])]

    def _read_own_files(self, table: str, run_id: str, after: int) -> list[pa.Table]:
        """Read an unpacked run's files of one table, skipping those that end by round `after`."""
        own_files = self._first_release_files.get((table, run_id))
        if not own_files:
            own_files = list_live_files(self.system, f"{self.folder}/{LIVE}/{run_id}", table)
        # `without_overlaps` drops each file whose rounds are all contained in another file.
        distinct_files = without_overlaps(own_files, [run_id])
        # `file.last` is the last round in a file, and is never negative.
        return [read_file(self.system, table, file) for file in distinct_files if file.last > after]

    def _read_pack(self, table: str, pack_name: str) -> pa.Table | None:
        """Return one table of a pack, or None if the pack has no file for that table."""
        path = f"{self.folder}/{table}/{pack_name}"
        if path not in self._cached_tables:
            with files.as_store_error(path):
                if not self.system.get_file_info(path).is_file:
                    return None
            # The cache holds one pack at a time, so the tables of any other pack are evicted.
            self._cached_tables = {
                key: rows for key, rows in self._cached_tables.items() if key.endswith(pack_name)
            }
            self._cached_tables[path] = read_file(self.system, table, RunFile(path))
        return self._cached_tables[path]


def _files_outside_live(
    files_by_table: Mapping[str, Iterable[RunFile]],
) -> dict[tuple[str, str], list[RunFile]]:
    """Group the files that are not in the folder `LIVE` by (table, run ID)."""
    grouped: dict[tuple[str, str], list[RunFile]] = {}
    for table, run_files in files_by_table.items():
        for file in run_files:
            if f"/{LIVE}/" not in file.path:
                grouped.setdefault((table, file.run_id), []).append(file)
    return grouped


def _numbers(row: Mapping[str, Any]) -> dict[str, float]:
    """Return a row's numeric values, except for the round number and NaN."""
    numbers = {key: float(value) for key, value in row.items() if isinstance(value, int | float)}
    return {key: value for key, value in numbers.items() if key != "round" and not isnan(value)}
