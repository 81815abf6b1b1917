"""Read the evaluations of single runs while their sweep is being written and compacted.

A run first writes its rows of the tables `runs`, `rounds` and `clusters` to its own Parquet files
under `LIVE`. After it ends, they are moved into a pack: one file per table that holds many runs.
That can happen during a read. The files of a pack have the same name in each table's folder.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from math import isnan
from typing import Any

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


class History:
    """Reads runs by ID. It remembers which pack holds each run, so a read opens only that pack."""

    def __init__(self, root: str, sweep: str) -> None:
        self.system, self.folder = folder_of(root, sweep)  # `system` is a PyArrow file system.
        self.packs: dict[str, tuple[tuple[int, int], list[str]]] = {}
        """By file name, each pack's size and modification time, and the IDs of its runs."""
        self.pack_of: dict[str, str] = {}
        """The file name of the pack that holds each run, by run ID."""
        self.cache: dict[str, pa.Table] = {}
        """The tables of the pack that was read last, by path."""
        self.older_files: dict[tuple[str, str], list[RunFile]] = {}
        """The files of the first release, which had no packs, by table and run ID."""

    def stored(self, run_ids: Iterable[str]) -> list[str]:
        """Return those of `run_ids` that have results, in the order that is fastest to read."""
        listing = list_results(self.system, self.folder)
        # `listing.run_files` has the files that belong to a single run. Those outside `LIVE` are
        # from the first release, and are remembered for `read`.
        self.older_files = {}
        for table, run_files in listing.run_files.items():
            for file in run_files:
                if f"/{LIVE}/" not in file.path:
                    self.older_files.setdefault((table, file.run_id), []).append(file)
        unpacked = {file.run_id for file in listing.run_files["runs"]}
        self._index_packs()
        found = (run_id for run_id in run_ids if run_id in unpacked or run_id in self.pack_of)
        # The runs of one pack are read in a row, while that pack is in `cache`.
        return sorted(found, key=lambda run_id: self.pack_of.get(run_id, ""))

    def read(self, run_id: str, after: int = -1) -> StoredRun:
        """Return a stored run with its evaluations of the rounds later than `after` (−1: all).

        Raises:
            StoreError: The run is not stored, or a file cannot be read.
        """
        if run_id in self.pack_of:
            return self._assemble(run_id, after)
        # If the run is packed while its own files are read, the read fails or misses rows. A pack
        # is written before those files are deleted, so a look afterwards detects both cases.
        try:
            from_own_files = self._assemble(run_id, after)
        except files.StoreError:
            if not self._has_been_packed(run_id):
                raise
        else:
            if not self._has_been_packed(run_id):
                return from_own_files
        return self._assemble(run_id, after)  # This now reads the pack.

    def _has_been_packed(self, run_id: str) -> bool:
        """Look for new packs, and return whether one of them holds the run."""
        self._index_packs()
        return run_id in self.pack_of

    def _index_packs(self) -> None:
        """Bring `pack_of` up to date, reading only the packs that have changed."""
        infos = files._list_folder(self.system, f"{self.folder}/runs")
        stamps = {
            info.base_name: (info.size, info.mtime_ns) for info in infos if is_pack(info.base_name)
        }
        # Forget the packs that have changed or disappeared, and then read the unknown ones.
        outdated = [name for name, (stamp, _) in self.packs.items() if stamps.get(name) != stamp]
        for name in outdated:
            _, outdated_ids = self.packs.pop(name)
            for run_id in outdated_ids:
                self.pack_of.pop(run_id, None)
        for name in stamps.keys() - self.packs.keys():
            file = RunFile(f"{self.folder}/runs/{name}")
            run_ids = read_file(self.system, "runs", file, ["run_id"])["run_id"].to_pylist()
            self.pack_of.update(dict.fromkeys(run_ids, name))
            self.packs[name] = (stamps[name], run_ids)
            self.cache = {}

    def _assemble(self, run_id: str, after: int) -> StoredRun:
        """Read a run from its pack if `pack_of` has one, and otherwise from its own files."""
        # The status is read first: once it says that the run has ended, all its rounds are stored.
        records = self._rows("runs", run_id)
        if not records:
            raise files.MissingResultError(f"{self.folder}: the run {run_id} is not stored")
        record = records[0]
        if record["steps"] == 0:  # Such a run does not train, and only forms clusters.
            chosen = (row for row in self._rows("clusters", run_id) if row["chosen"])
            # The chosen clustering counts as the evaluation of round 0.
            evaluations = dict(enumerate(map(_numbers, chosen))) if after < 0 else {}
        else:
            rows = sorted(self._rows("rounds", run_id, after), key=lambda row: row["round"])
            evaluations = {row["round"]: _numbers(row) for row in rows}
        settings = dict(leaves(json.loads(record["config"])))  # by dotted key
        status, reason, start = (record[name] or "" for name in ("status", "reason", "start"))
        seconds = record["seconds"] or 0.0
        return StoredRun(run_id, settings, evaluations, status, reason, start, seconds)

    def _rows(self, table: str, run_id: str, after: int = -1) -> list[dict[str, Any]]:
        """Return a run's rows of a table; of `rounds`, only the evaluations later than `after`."""
        if pack_name := self.pack_of.get(run_id):
            parts = [select_runs(rows, [run_id]) for rows in self._pack(table, pack_name)]
        else:
            own = self.older_files.get((table, run_id)) or list_live_files(
                self.system, f"{self.folder}/{LIVE}/{run_id}", table
            )
            # `file.last` is a file's last round, or 0 in the tables without rounds.
            needed = (file for file in without_overlaps(own, [run_id]) if file.last > after)
            parts = [read_file(self.system, table, file) for file in needed]
        if table == "rounds":
            # These columns are null in rounds without an evaluation.
            scored = pc.field("measure_seconds").is_valid() | pc.field("accuracy_mean").is_valid()
            parts = [rows.filter(scored & (pc.field("round") > after)) for rows in parts]
        return [row for rows in parts for row in rows.to_pylist()]

    def _pack(self, table: str, name: str) -> list[pa.Table]:
        """Return a pack's file of one table in a list, which is empty if there is no such file."""
        path = f"{self.folder}/{table}/{name}"
        if path not in self.cache:
            with files.as_store_error(path):
                if not self.system.get_file_info(path).is_file:
                    return []
            # Keep only the other tables of the same pack.
            self.cache = {key: rows for key, rows in self.cache.items() if key.endswith(name)}
            self.cache[path] = read_file(self.system, table, RunFile(path))
        return [self.cache[path]]


def _numbers(row: Mapping[str, Any]) -> dict[str, float]:
    """Return a row's numeric values, except for the round number and NaN."""
    numbers = {key: float(value) for key, value in row.items() if isinstance(value, int | float)}
    return {key: value for key, value in numbers.items() if key != "round" and not isnan(value)}
