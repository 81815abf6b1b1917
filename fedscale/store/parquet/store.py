"""Write the results of running experiments as plain Parquet files.

    <root>/<sweep>/runs/PACK.parquet       one row per run: configuration and status
    <root>/<sweep>/rounds/PACK.parquet     one row per round
    <root>/<sweep>/clients/PACK.parquet    one row per evaluated client and round
    <root>/<sweep>/clusters/PACK.parquet   candidate clusterings of SSD-FL runs
    <root>/<sweep>/all-columns.parquet     no rows; the columns of all tables
    <root>/<sweep>/_live/RUN/rounds-00001-00005~ATTEMPT.parquet   a file of an unfinished run

`root` is a folder or any URI that pyarrow supports, and RUN is a run ID. This module writes only
the small files under `_live`. Later, `fedscale.store.parquet.packs` merges the files of finished
runs into the larger "pack" files. A run outside a sweep gets packs of its own, such as
`runs/run-RUN~HASH.parquet`.

Each table's folder is a Parquet dataset with fixed column types that pandas reads directly. Reading
the whole sweep folder as one dataset stacks the tables, using the schema of `all-columns.parquet`.
Parquet readers skip names that start with "." or "_".

Writes are atomic. Training writes through an `_attempt.Attempt`, whose files no other writer
touches. `write_rows` stores rows that belong to no attempt, under names without `~ATTEMPT`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import pyarrow as pa
from pyarrow import fs

from fedscale.store.io import files
from fedscale.store.io.files import Place, StoreError, display_path, join
from fedscale.store.parquet.index import ATTEMPT, RunIndex
from fedscale.store.parquet.listing import (
    LIVE,
    file_name,
    folder_of,
    list_live_files,
    list_live_runs,
    result_file_name,
)
from fedscale.store.parquet.reading import is_sweep, load, sweeps
from fedscale.store.parquet.schemas import (
    ROW_KEYS,
    check_names,
    run_table,
    to_table,
    update_run_row,
)
from fedscale.store.parquet.tables import write

__all__ = [
    "StoreError",
    "delete_live_run",
    "display_path",
    "is_sweep",
    "join",
    "load",
    "set_status",
    "sweeps",
    "write_rows",
    "write_run",
]


def write_run(root: Place, sweep: str, record: Mapping[str, Any]) -> str:
    """Save a run's configuration and status in the `runs` table and return the file's path.

    Args:
        root: The results folder or URI.
        sweep: The sweep's name.
        record: The fields of `SCHEMAS["runs"]` except `sweep`.

    Raises:
        ValueError: A field, name or status is invalid.
        StoreError: The file cannot be written.
    """
    row = run_table({**record, "sweep": sweep})  # a validated Arrow table with one row
    check_names(sweep, record["run_id"])  # Both must be safe as folder names.
    system, folder = folder_of(root, sweep)  # the pyarrow filesystem, and the sweep's path in it
    name = result_file_name("runs", record.get(ATTEMPT) or "")
    path = f"{folder}/{LIVE}/{record['run_id']}/{name}"
    write(system, path, row)
    return path


def write_rows(
    root: Place, sweep: str, run_id: str, table: str, rows: Sequence[Mapping[str, Any]]
) -> str:
    """Save new result rows, such as per-round metrics, of a run; return the file's path.

    Each file holds a range of rounds, and no round is stored twice. A resumed run may save rounds
    again. A file with the same range is then overwritten, and files within the new range are
    deleted. If a larger file already covers the range, nothing is written and its path is returned.

    Args:
        root: The results folder or URI.
        sweep: The sweep's name.
        run_id: A run already registered with `write_run`.
        table: "rounds", "clients" or "clusters".
        rows: The fields of `SCHEMAS[table]` except `run_id`; None or NaN marks a missing value.
            Rows of "rounds" must be consecutive.

    Raises:
        ValueError: A field is invalid, a row is duplicated or a round is missing.
        StoreError: The run is not registered, the rounds partially overlap an existing file, or the
            write fails.
    """
    check_names(sweep, run_id)
    arrow_rows, first, last = checked_rows(run_id, table, rows)
    system, sweep_folder = folder_of(root, sweep)
    folder = f"{sweep_folder}/{LIVE}/{run_id}"
    require_record(system, folder, attempt="")
    path = f"{folder}/{file_name(table, first, last)}"

    superseded_paths = []
    # Each existing file of the table holds the rounds from its `first` to its `last`.
    for stored_file in list_live_files(system, folder, table):
        is_disjoint = stored_file.last < first or last < stored_file.first
        if is_disjoint or stored_file.attempt or stored_file.path == path:  # `path` is replaced.
            continue
        covers_new_range = stored_file.first <= first and last <= stored_file.last
        if covers_new_range:
            return stored_file.path
        is_within_new_range = first <= stored_file.first and stored_file.last <= last
        if not is_within_new_range:
            raise StoreError(
                f"{stored_file.path}: this result file partly overlaps the rounds {first}..{last} "
                "that are being saved; delete the run's folder and rerun it"
            )
        superseded_paths.append(stored_file.path)

    # The new file is written before the old ones are deleted, so that a crash loses no rounds.
    write(system, path, arrow_rows)
    for other_path in superseded_paths:
        files.delete_path(system, other_path)
    return path


def checked_rows(
    run_id: str, table: str, rows: Sequence[Mapping[str, Any]]
) -> tuple[pa.Table, int, int]:
    """Validate a run's new rows; return them as an Arrow table, with their first and last round."""
    arrow_rows = to_table(table, [{"run_id": run_id, **row} for row in rows])
    _reject_duplicates(table, rows)
    return arrow_rows, *_round_range(table, rows)


def _reject_duplicates(table: str, rows: Sequence[Mapping[str, Any]]) -> None:
    """Raise a ValueError if two rows describe the same thing, such as the same round."""
    # `ROW_KEYS` lists the columns that identify a row within its run, such as round and client.
    keys = [tuple(row[name] for name in ROW_KEYS[table]) for row in rows]
    if len(set(keys)) < len(keys):
        raise ValueError(
            f"{table}: two rows have the same {' and '.join(ROW_KEYS[table])}; "
            "remove the duplicate before writing to this result table"
        )


def _round_range(table: str, rows: Sequence[Mapping[str, Any]]) -> tuple[int, int]:
    """Return the first and last round of distinct `rows`, or (0, 0) for a table without rounds.

    Raise a ValueError if the table "rounds" lacks a row for a round in between.
    """
    if "round" not in ROW_KEYS[table]:
        return 0, 0
    round_numbers = [row["round"] for row in rows]
    first = min(round_numbers)
    last = max(round_numbers)
    expected_rows = last - first + 1
    if table == "rounds" and len(rows) < expected_rows:
        raise ValueError(
            f"rounds: expected one row for each round {first}..{last}, got {round_numbers}; "
            "add the missing rounds before saving these results"
        )
    return first, last


def set_status(root: Place, sweep: str, run_id: str, status: str, reason: str) -> None:
    """Save a run's new status, such as "failed", and the reason for it.

    Call this before `packs.pack` merges the run's result files with those of other runs.
    """
    system, folder = folder_of(root, sweep)
    index = RunIndex.read(list_live_runs(system, folder, [run_id]), columns=())
    if run_id not in index.chosen:
        raise _no_record(f"{folder}/{LIVE}/{run_id}")
    file = index.chosen[run_id].file
    (row,) = index.records[file].to_pylist()
    write(system, file.path, update_run_row(row, status=status, reason=reason))


def require_record(system: fs.FileSystem, run_folder: str, attempt: str) -> None:
    """Raise StoreError if an attempt's file of the `runs` table is missing."""
    path = f"{run_folder}/{result_file_name('runs', attempt)}"
    if not files.is_file(system, path):
        raise _no_record(path)


def _no_record(path: str) -> StoreError:
    return StoreError(
        f"{path}: results cannot be saved because there is no record of this run "
        "(was the results folder removed during training?); start the run again"
    )


def delete_live_run(root: Place, sweep: str, run_id: str) -> None:
    """Delete the partial results of an unfinished run, so that it can restart from scratch."""
    check_names(sweep, run_id)
    system, folder = folder_of(root, sweep)
    files.remove_folder(system, f"{folder}/{LIVE}/{run_id}")
