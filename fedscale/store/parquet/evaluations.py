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
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from fedscale.core.nested import leaves
from fedscale.store.io import files
from fedscale.store.io.read_cache import ReadCache
from fedscale.store.parquet import packs, reading, replacements
from fedscale.store.parquet.index import Copy, RunIndex
from fedscale.store.parquet.listing import (
    Listing,
    RunFile,
    folder_of,
    is_pack,
    list_live_files,
    list_results,
    without_overlaps,
)
from fedscale.store.parquet.tables import read, read_file, select_runs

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
    label: str = ""


class History:
    """Reads runs by ID, from their own files or from their packs.

    A caller first asks `stored` which runs have results, and then calls `read` for each of them.
    """

    def __init__(self, root: str, sweep: str) -> None:
        self.system, self.folder = folder_of(root, sweep)  # `system` is a PyArrow file system.
        self._index = RunIndex(Listing(self.system, self.folder), {})
        self._records = ReadCache()
        self._cached_tables: dict[RunFile, pa.Table] = {}
        """The tables of the pack that was read last."""

    def stored(self, run_ids: Iterable[str]) -> list[str]:
        """Return those of `run_ids` that have results, in the order that is fastest to read."""
        reading.retry_read(self._update_index)
        chosen = self._index.chosen
        found = (run_id for run_id in run_ids if run_id in chosen)
        # Sorting by pack lets consecutive reads reuse the pack that is in `_cached_tables`.
        return sorted(found, key=lambda run_id: chosen[run_id].pack)

    def read(self, run_id: str, after: int = -1) -> StoredRun:
        """Return a stored run with its evaluations of the rounds later than `after` (−1: all).

        Raises:
            StoreError: The run is not stored, or a file cannot be read.
        """

        def read_again() -> StoredRun:
            self._update_index()
            return self._read_once(run_id, after)

        try:
            return self._read_once(run_id, after)
        except files.MissingResultError:  # The run's files have changed since they were listed.
            return reading.retry_read(read_again)

    def _update_index(self) -> None:
        """List the sweep's files again, and read the records that have changed."""
        with self._records.refreshing(), replacements.shown():
            self._index = RunIndex.read(list_results(self.system, self.folder))

    def _read_once(self, run_id: str, after: int) -> StoredRun:
        if run_id not in self._index.chosen:
            raise files.MissingResultError(f"{self.folder}: the run {run_id} is not stored")
        # The status is read first: once it says that the run has ended, all its rounds are stored.
        run_row = self._rows("runs", run_id)[0]
        if run_row["steps"] == 0:  # A run without rounds only groups its clients into clusters.
            evaluations = self._clustering_evaluations(run_id, after)
        else:
            evaluations = self._round_evaluations(run_id, after)
        # `leaves` flattens the nested configuration into (dotted key, value) pairs.
        settings = dict(leaves(json.loads(run_row["config"])))
        status, reason, start = (run_row[name] or "" for name in ("status", "reason", "start"))
        seconds = run_row["seconds"] or 0.0
        return StoredRun(
            run_id, settings, evaluations, status, reason, start, seconds, run_row["label"]
        )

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
        copy = self._index.chosen[run_id]
        if copy.pack:
            return self._read_pack(table, copy)
        if table == "runs":
            return [read_file(self.system, table, copy.file)]
        # `file.last` is the last round in a file, and is never negative.
        own_files = [file for file in self._own_files(table, copy) if file.last > after]
        return read(self.system, table, own_files)

    def _own_files(self, table: str, copy: Copy) -> list[RunFile]:
        """Return an unpacked copy's files of one table, including those written since `stored`."""
        if not packs.is_live(copy.file):  # It lies in its table's folder.
            return self._index.own_files(copy, table)
        listed = list_live_files(self.system, copy.file.path.rpartition("/")[0], table)
        # Packing writes a pack and then deletes the run's files, which the listing may thus lack.
        entries = files.list_folder(self.system, f"{self.folder}/runs")
        names = {entry.base_name for entry in entries if is_pack(entry.base_name)}
        if new_packs := names - self._index.listing.packs["runs"].keys():
            raise files.MissingResultError(f"{self.folder}: {max(new_packs)} is new; read again")
        own_files = (file for file in listed if file.attempt == copy.attempt)
        return without_overlaps(own_files, [copy.run_id])

    def _read_pack(self, table: str, copy: Copy) -> list[pa.Table]:
        """Return a packed copy's rows of one table; none if its pack has no file for that table."""
        file = self._index.listing.packs[table].get(copy.pack)
        if file is None:
            return []
        if file not in self._cached_tables:
            # The cache holds one pack at a time, so the tables of any other pack are evicted.
            cached = self._cached_tables.items()
            self._cached_tables = {
                key: rows for key, rows in cached if key.path.endswith(copy.pack)
            }
            self._cached_tables[file] = read_file(self.system, table, file)
        return [select_runs(self._cached_tables[file], [copy.run_id])]


def _numbers(row: Mapping[str, Any]) -> dict[str, float]:
    """Return a row's numeric values, except for the round number and NaN."""
    numbers = {key: float(value) for key, value in row.items() if isinstance(value, int | float)}
    return {key: value for key, value in numbers.items() if key != "round" and not isnan(value)}
