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
    """Reads runs by ID. It remembers which pack holds each run, so a read opens only that pack."""

    def __init__(self, root: str, sweep: str) -> None:
        self.system, self.folder = folder_of(root, sweep)  # `system` is a PyArrow file system.
        self.packs: dict[str, _KnownPack] = {}
        """The packs whose runs have been listed, by file name."""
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
        # Sorting by pack lets consecutive reads reuse the pack that is in `cache`.
        return sorted(found, key=lambda run_id: self.pack_of.get(run_id, ""))

    def read(self, run_id: str, after: int = -1) -> StoredRun:
        """Return a stored run with its evaluations of the rounds later than `after` (−1: all).

        Raises:
            StoreError: The run is not stored, or a file cannot be read.
        """
        if run_id in self.pack_of:
            return self._assemble(run_id, after)
        # If the run is packed while its own files are read, the read either fails or misses rows.
        # The pack is written before those files are deleted, so in both cases it exists by the end
        # of the read. `_assemble` is then called again, and reads the pack.
        try:
            from_own_files = self._assemble(run_id, after)
        except files.StoreError:
            if self._has_been_packed(run_id):
                return self._assemble(run_id, after)
            raise
        if self._has_been_packed(run_id):
            return self._assemble(run_id, after)
        return from_own_files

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

        # Forget the packs that have changed or disappeared.
        outdated = [name for name, pack in self.packs.items() if stamps.get(name) != pack.stamp]
        for name in outdated:
            outdated_pack = self.packs.pop(name)
            for run_id in outdated_pack.run_ids:
                self.pack_of.pop(run_id, None)

        # List the runs of the packs that are new or have changed.
        for name in stamps.keys() - self.packs.keys():
            file = RunFile(f"{self.folder}/runs/{name}")
            run_ids = read_file(self.system, "runs", file, ["run_id"])["run_id"].to_pylist()
            self.pack_of.update(dict.fromkeys(run_ids, name))
            self.packs[name] = _KnownPack(stamps[name], run_ids)
            self.cache = {}  # It may hold an older version of this pack.

    def _assemble(self, run_id: str, after: int) -> StoredRun:
        """Read a run from its pack if `pack_of` has one, and otherwise from its own files."""
        # The status is read first: once it says that the run has ended, all its rounds are stored.
        records = self._rows("runs", run_id)
        if not records:
            raise files.MissingResultError(f"{self.folder}: the run {run_id} is not stored")
        record = records[0]
        if record["steps"] == 0:  # Such a run does not train, and only forms clusters.
            evaluations = self._clustering_evaluations(run_id, after)
        else:
            rows = sorted(self._rows("rounds", run_id, after), key=lambda row: row["round"])
            evaluations = {row["round"]: _numbers(row) for row in rows}
        # `leaves` flattens the nested configuration into (dotted key, value) pairs.
        settings = dict(leaves(json.loads(record["config"])))
        status, reason, start = (record[name] or "" for name in ("status", "reason", "start"))
        seconds = record["seconds"] or 0.0
        return StoredRun(run_id, settings, evaluations, status, reason, start, seconds)

    def _clustering_evaluations(self, run_id: str, after: int) -> Evaluations:
        """Return the scores of the clustering that a run chose, as the evaluation of round 0."""
        # The table has a row for each clustering that the run tried, and one of them is chosen.
        chosen = [row for row in self._rows("clusters", run_id) if row["chosen"]]
        if after >= 0:  # The caller has asked only for the rounds after round 0.
            return {}
        return {number: _numbers(row) for number, row in enumerate(chosen)}

    def _rows(self, table: str, run_id: str, after: int = -1) -> list[dict[str, Any]]:
        """Return a run's rows of a table.

        For the table `rounds`, return only the evaluated rounds that are later than `after`.
        """
        if pack_name := self.pack_of.get(run_id):
            parts = [select_runs(rows, [run_id]) for rows in self._pack(table, pack_name)]
        else:
            parts = self._read_own_files(table, run_id, after)
        if table == "rounds":
            # These columns are null in rounds without an evaluation.
            scored = pc.field("measure_seconds").is_valid() | pc.field("accuracy_mean").is_valid()
            parts = [rows.filter(scored & (pc.field("round") > after)) for rows in parts]
        return [row for rows in parts for row in rows.to_pylist()]

    def _read_own_files(self, table: str, run_id: str, after: int) -> list[pa.Table]:
        """Read an unpacked run's files of one table, skipping those that end by round `after`."""
        own_files = self.older_files.get((table, run_id))
        if not own_files:
            own_files = list_live_files(self.system, f"{self.folder}/{LIVE}/{run_id}", table)
        # `without_overlaps` drops each file whose rounds are all contained in another file.
        distinct_files = without_overlaps(own_files, [run_id])
        # `file.last` is a file's last round. In the tables without rounds it is 0, so their files
        # are always read, because `after` is −1 for them.
        return [read_file(self.system, table, file) for file in distinct_files if file.last > after]

    def _pack(self, table: str, name: str) -> list[pa.Table]:
        """Read one table of the pack `name`, through the cache.

        The result is a list with that table, or an empty list if the pack has no file for it.
        """
        path = f"{self.folder}/{table}/{name}"
        if path not in self.cache:
            with files.as_store_error(path):
                if not self.system.get_file_info(path).is_file:
                    return []
            # The cache holds one pack at a time, so the tables of any other pack are evicted.
            self.cache = {key: rows for key, rows in self.cache.items() if key.endswith(name)}
            self.cache[path] = read_file(self.system, table, RunFile(path))
        return [self.cache[path]]


def _numbers(row: Mapping[str, Any]) -> dict[str, float]:
    """Return a row's numeric values, except for the round number and NaN."""
    numbers = {key: float(value) for key, value in row.items() if isinstance(value, int | float)}
    return {key: value for key, value in numbers.items() if key != "round" and not isnan(value)}
