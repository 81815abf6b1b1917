"""Compact the results of finished runs into packs: Parquet files that hold many runs each.

A sweep's results are the tables `runs`, `rounds`, `clients` and `clusters`. A run in progress
writes its rows to small files in the folder `_live/RUN_ID`. After it ends, `pack` moves them to
`runs/pack-00001.parquet`, `rounds/pack-00001.parquet` and so on. Callers must hold the sweep's
lock.

Each file is written atomically and `runs` is written last, so a run is packed exactly when a pack
of `runs` lists it. Until then its per-run files are authoritative, which makes a crash at any point
safe. `clean_up` removes the leftovers.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pyarrow as pa
import pyarrow.compute as pc
from pyarrow import fs

from fedscale.records import files
from fedscale.records.files import Place
from fedscale.records.listing import (
    LIVE,
    DamagedFileError,
    Listing,
    RunFile,
    file_name,
    folder_of,
    list_live_runs,
    list_results,
    without_overlaps,
)
from fedscale.records.schemas import ROW_KEYS, SCHEMAS
from fedscale.records.tables import (
    concatenate_tables,
    read,
    read_file,
    select_runs,
    with_run_id,
    write,
    write_columns,
)

SIZE = 128
"""A pack with at least this many runs is not appended to."""
ORDER = tuple(reversed(SCHEMAS))
"""The order in which tables are packed. Writing `runs`, the last one, commits the pack."""

Rows = dict[str, list[pa.Table]]
"""One run's results: table name → the Arrow tables with its rows, one for each file."""


def pack(
    root: Place, sweep: str, run_ids: Collection[str] | None = None, alone: bool = False
) -> int:
    """Compact finished runs into packs (multi-run Parquet files); return the number of runs.

    A run with a damaged file is left unpacked, and `load` reports that file.

    Args:
        root: The results folder or URI.
        sweep: The sweep's name.
        run_ids: Runs that are no longer being written; all by default.
        alone: Write a separate pack per run, which several processes may do concurrently. It
            replaces an earlier pack of that run, unless only the earlier attempt completed.

    Raises:
        StoreError: A read or write failed. No results are lost.
    """
    system, folder = folder_of(root, sweep)  # `system` is the Arrow filesystem of the folder.
    # `listing.run_files[table]` lists a table's per-run files, and `listing.packs[table]` maps file
    # names to its packs.
    listing = list_results(system, folder)
    unpacked = {file.run_id for file in listing.run_files["runs"] if _is_live(file)}
    if run_ids is not None:
        unpacked &= set(run_ids)
    if alone:
        for run_id in unpacked:
            _pack_alone(system, folder, listing, run_id)
        return len(unpacked)
    return Packer(listing).add(listing, unpacked) if unpacked else 0


def _is_live(file: RunFile) -> bool:
    """Return whether a per-run file lies under `_live`, which is required for packing it.

    Releases without packs wrote their per-run files to the tables' folders, where they stay.
    """
    return f"/{LIVE}/" in file.path


def _pack_alone(system: fs.FileSystem, folder: str, listing: Listing, run_id: str) -> None:
    """Move a finished run into a pack of its own, which replaces that of any earlier attempt.

    If the earlier attempt completed and the new one did not, the new results are discarded instead.
    """
    name = f"run-{run_id}.parquet"
    ended = _read_finished(listing, [run_id])  # It is empty if the run is in progress or damaged.
    earlier_status = ""
    if ended and name in listing.packs["runs"]:
        with suppress(DamagedFileError):  # A damaged pack is replaced.
            earlier_status = _status(read_file(system, "runs", listing.packs["runs"][name]))
    # A run has a single file of the `runs` table, so the starred list has one element.
    if earlier_status == "completed" and _status(*ended[run_id]["runs"]) != "completed":
        _remove(system, [f"{folder}/{LIVE}/{run_id}"])
    else:
        write_pack(system, folder, name, set(), ended)  # The new pack keeps no earlier rows.


class Packer:
    """Appends runs to a sweep's packs. It remembers their runs, so it reads the packs only once.

    It is valid until the packs are changed in another way, or one of its methods raises an error.
    """

    def __init__(self, listing: Listing) -> None:
        self.system = listing.system
        self.folder = listing.folder
        runs_by_pack = members(listing)  # This maps each pack's file name to its run IDs.
        self.packed = set[str]().union(*runs_by_pack.values())
        """The IDs of the runs in all packs."""
        self.number = last_number(runs_by_pack)
        """The number of the last pack, to which runs are appended."""
        self.last = runs_by_pack.get(f"pack-{self.number:05d}.parquet", set())
        """The IDs of the runs in that pack."""

    def add_live(self, run_ids: Collection[str]) -> int:
        """Pack the finished runs among `run_ids` without listing the files of any other run."""
        return self.add(list_live_runs(self.system, self.folder, run_ids), set(run_ids))

    def add(self, listing: Listing, run_ids: set[str]) -> int:
        """Pack the finished runs among `run_ids`, given their files; return their number."""
        # A killed process may have packed these runs without deleting their per-run files.
        _remove(self.system, (f"{self.folder}/{LIVE}/{run_id}" for run_id in run_ids & self.packed))
        ended = _read_finished(listing, sorted(run_ids - self.packed))
        needs_new_pack = not self.last or len(self.last) >= SIZE
        if ended and needs_new_pack:
            self.number += 1
            self.last = set()
        write_pack(self.system, self.folder, f"pack-{self.number:05d}.parquet", self.last, ended)
        self.last.update(ended)
        self.packed.update(ended)
        return len(ended)


def write_pack(
    system: fs.FileSystem, folder: str, name: str, there: set[str], ended: dict[str, Rows]
) -> int:
    """Move the results of finished runs into multi-run Parquet files; return the number of runs.

    Each result table has one such file called `name`. `ended` maps the IDs of the runs to add to
    their results. `there` holds the IDs of the runs to keep from the existing files; any other rows
    were left by an interrupted write and are dropped.
    """
    if not ended:
        return 0
    for table in ORDER:
        path = f"{folder}/{table}/{name}"
        rows = [part for run in ended.values() for part in run[table]]
        with files.as_store_error(path):
            exists = system.get_file_info(path).type == fs.FileType.File
        if exists and there:  # A Parquet file cannot grow, so its rows are written again.
            rows.insert(0, select_runs(read_file(system, table, RunFile(path)), there))
        if sum(map(len, rows)):
            combined = concatenate_tables(rows)
            # `write_columns` records any new columns in the sweep's schema, for external programs.
            write_columns(system, folder, table, combined.schema)
            write(system, path, combined)
        elif exists:  # The file has no rows that are to be kept.
            system.delete_file(path)
    _remove(system, (f"{folder}/{LIVE}/{run_id}" for run_id in ended))
    return len(ended)


def _read_finished(listing: Listing, run_ids: Collection[str]) -> dict[str, Rows]:
    """Read the result tables of the given runs, skipping runs that are in progress or damaged."""
    # `by_run[run_id][table]` lists the files with one run's rows of one table.
    by_run: dict[str, dict[str, list[RunFile]]] = {
        run_id: {table: [] for table in ORDER} for run_id in run_ids
    }
    for table in ORDER:
        for file in listing.run_files[table]:
            if file.run_id in by_run and _is_live(file):
                by_run[file.run_id][table].append(file)

    def rows(run_id: str) -> Rows:
        """Return a run's results, or {} if it is to be skipped."""
        try:
            # `without_overlaps` leaves out each file whose rounds another file also contains.
            tables = {
                table: [
                    read_file(listing.system, table, file)
                    for file in without_overlaps(run_files, [run_id])
                ]
                for table, run_files in by_run[run_id].items()
            }
        except (DamagedFileError, files.MissingResultError):
            return {}
        # A run has at most one file of the `runs` table.
        has_ended = tables["runs"] and _status(*tables["runs"]) != "running"
        return tables if has_ended else {}

    with ThreadPoolExecutor(8) as pool:
        rows_of_runs = zip(run_ids, pool.map(rows, run_ids), strict=True)
        return {run_id: tables for run_id, tables in rows_of_runs if tables}


def _status(runs: pa.Table) -> str:
    """Return a run's status, such as "completed", given its single row of the `runs` table."""
    return str(runs["status"][0].as_py())


def last_number(packs: Collection[str]) -> int:
    """Return the highest N among file names of the form `pack-N.parquet`, or 0 if there is none."""
    # The slice takes the five digits after "pack-".
    return max((int(name[5:10]) for name in packs if name.startswith("pack-")), default=0)


def clean_up(root: Place, sweep: str) -> set[str]:
    """Delete incomplete writes from a sweep's folder and return the IDs of all stored runs.

    A killed process can leave temporary files, or results that it had only partly moved into the
    multi-run Parquet files.
    """
    system, folder = folder_of(root, sweep)
    files.remove_partial(system, folder)
    listing = list_results(system, folder)
    packed = members(listing)
    # An interrupted `write_pack` may have written a run's rows to the other tables, but not yet to
    # `runs`. These orphaned rows are dropped; the run still has its per-run files.
    for table in ORDER[:-1]:
        for name, run_ids in members(listing, table).items():
            if orphans := run_ids - packed.get(name, set()):
                file = listing.packs[table][name]
                _drop_runs(system, file.path, read_file(system, table, file), orphans)
    unpacked_ids = {file.run_id for run_files in listing.run_files.values() for file in run_files}
    return unpacked_ids.union(*packed.values())


def remove_or_unpack(
    root: Place, sweep: str, *, delete: Collection[str] = (), reopen: Collection[str] = ()
) -> None:
    """Prepare stored runs to be restarted or resumed.

    The results of the run IDs in `delete` are deleted. Those of the run IDs in `reopen` are moved
    from the multi-run Parquet files back to per-run files, so that further rounds can be added.
    """
    deleted = set(delete)
    reopened = set(reopen)
    if not (dropped := deleted | reopened):
        return
    system, folder = folder_of(root, sweep)
    listing = list_results(system, folder)
    for name, run_ids in members(listing).items():
        if not run_ids & dropped:
            continue
        rows = read_pack(listing, name)
        for run_id in sorted(run_ids & reopened):
            unpack_run(system, f"{folder}/{LIVE}/{run_id}", run_id, rows)
        # The `runs` table is rewritten first. After a crash, the runs thus count as unpacked, and
        # `clean_up` drops their rows from the other tables.
        for table in reversed(ORDER):
            if table in rows:
                _drop_runs(system, listing.packs[table][name].path, rows[table], dropped)
    unpacked_files = (file for run_files in listing.run_files.values() for file in run_files)
    run_folders = (
        file.path.rpartition("/")[0] for file in unpacked_files if file.run_id in deleted
    )
    _remove(system, run_folders)


def members(listing: Listing, table: str = "runs") -> dict[str, set[str]]:
    """Return the run IDs in each multi-run Parquet file of a result table, by file name."""
    packs = listing.packs[table]
    rows = read(listing.system, table, list(packs.values()), ["run_id"])
    return {
        name: set(part["run_id"].unique().to_pylist())
        for name, part in zip(packs, rows, strict=True)
    }


def read_pack(listing: Listing, name: str) -> dict[str, pa.Table]:
    """Read the multi-run Parquet file called `name` from every result table's folder.

    Return {table name: Arrow table}. An example of `name` is `pack-00001.parquet`.
    """
    return {
        table: read_file(listing.system, table, listing.packs[table][name])
        for table in ORDER
        if name in listing.packs[table]
    }


def unpack_run(
    system: fs.FileSystem, folder: str, run_id: str, rows: dict[str, pa.Table], name: str = ""
) -> None:
    """Extract one run's results from multi-run tables and write them as Parquet files in `folder`.

    `rows` maps table names to Arrow tables. If `name` is given, it replaces the run ID in the
    output.
    """
    for table, packed_rows in rows.items():
        run_rows = select_runs(packed_rows, [run_id])
        if not len(run_rows):
            continue
        if name:
            run_rows = with_run_id(
                run_rows, pa.array([name] * len(run_rows)).cast(run_rows["run_id"].type)
            )
        # If a table's rows are identified by their round, its file name states the first and last
        # round, as in rounds-00001-00005.parquet. Other file names have no numbers.
        rounds = (1, pc.max(run_rows["round"]).as_py()) if "round" in ROW_KEYS[table] else ()
        write(system, f"{folder}/{file_name(table, *rounds)}", run_rows)


def _drop_runs(system: fs.FileSystem, path: str, rows: pa.Table, run_ids: Collection[str]) -> None:
    """Rewrite a Parquet file without the runs in `run_ids`, deleting it if it becomes empty."""
    kept_ids = {run_id for run_id in rows["run_id"].to_pylist() if run_id not in run_ids}
    rest = select_runs(rows, kept_ids)
    if len(rest):
        write(system, path, rest)
    else:
        with files.as_store_error(path):
            system.delete_file(path)


def _remove(system: fs.FileSystem, folders: Iterable[str]) -> None:
    for folder in dict.fromkeys(folders):
        files.remove_folder(system, folder)
