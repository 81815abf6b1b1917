"""Compact the results of finished runs into packs: Parquet files that hold many runs each.

A sweep's results are the tables `runs`, `rounds`, `clients` and `clusters`. A run in progress
writes its rows to small files in the folder `_live/RUN_ID`. After it ends, `pack` moves them to
`runs/pack-00001.parquet`, `rounds/pack-00001.parquet` and so on. Callers must hold the sweep's
lock.

Each file is written atomically and `runs` is written last, so a run is packed exactly when a pack
of `runs` lists it. Until then its per-run files are authoritative, which makes a crash at any point
safe. `clean_up` removes the leftovers.

`pack` appends runs to numbered packs through a `Packer`, or gives each run a pack of its own
through `_pack_alone`. Both read the runs with `_read_finished` and store them with `write_pack`.
They find files in a `Listing`: `listing.run_files[table]` lists a table's per-run files, and
`listing.packs[table]` maps file names to its packs. `system` is always an Arrow filesystem.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable
from concurrent.futures import ThreadPoolExecutor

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
"""The names of the tables, in the order in which they are packed.

`SCHEMAS` lists `runs` first, so it comes last here. Writing that table commits the pack.
"""

Rows = dict[str, list[pa.Table]]
"""One run's results: table name → the Arrow tables with its rows, one for each file."""


def pack(
    root: Place, sweep: str, run_ids: Collection[str] | None = None, alone: bool = False
) -> int:
    """Compact finished runs into packs, and return the number of runs.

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
    system, folder = folder_of(root, sweep)
    listing = list_results(system, folder)
    unpacked_ids = {file.run_id for file in listing.run_files["runs"] if _is_live(file)}
    if run_ids is not None:
        unpacked_ids &= set(run_ids)
    if alone:
        for run_id in unpacked_ids:
            _pack_alone(system, folder, listing, run_id)
        return len(unpacked_ids)
    if not unpacked_ids:
        return 0
    return Packer(listing).add(listing, unpacked_ids)


def _is_live(file: RunFile) -> bool:
    """Return whether a per-run file lies under `_live`, which is required for packing it.

    Releases without packs wrote their per-run files to the tables' folders, where they stay.
    """
    return f"/{LIVE}/" in file.path


def _pack_alone(system: fs.FileSystem, folder: str, listing: Listing, run_id: str) -> None:
    """Move a finished run into a pack of its own, which replaces that of any earlier attempt.

    If the earlier attempt completed and the new one did not, the new results are discarded instead.
    """
    pack_name = f"run-{run_id}.parquet"
    results_by_run = _read_finished(listing, [run_id])
    if not results_by_run:  # The run is still in progress, or one of its files is damaged.
        return
    earlier_has_completed = _holds_completed_run(system, listing, pack_name)
    run_rows = results_by_run[run_id]["runs"]  # A run has a single file of the `runs` table.
    if earlier_has_completed and _status(*run_rows) != "completed":
        _remove(system, [f"{folder}/{LIVE}/{run_id}"])  # This discards the new attempt.
        return
    kept_ids: set[str] = set()  # The new pack keeps none of the earlier attempt's rows.
    write_pack(system, folder, pack_name, kept_ids, results_by_run)


def _holds_completed_run(system: fs.FileSystem, listing: Listing, pack_name: str) -> bool:
    """Return whether a single run's pack exists, is readable, and has the status "completed"."""
    if pack_name not in listing.packs["runs"]:
        return False
    try:
        run_row = read_file(system, "runs", listing.packs["runs"][pack_name])
    except DamagedFileError:
        return False
    return _status(run_row) == "completed"


class Packer:
    """Appends runs to a sweep's packs. It remembers their runs, so it reads the packs only once.

    It is valid until the packs are changed in another way, or one of its methods raises an error.
    """

    def __init__(self, listing: Listing) -> None:
        self.system = listing.system
        self.folder = listing.folder
        ids_by_pack_name = members(listing)
        self.packed = set[str]().union(*ids_by_pack_name.values())
        """The IDs of the runs in all packs."""
        self.number = last_number(ids_by_pack_name)
        """The number of the last pack, to which runs are appended."""
        self.last = ids_by_pack_name.get(_numbered_pack(self.number), set())
        """The IDs of the runs in that pack."""

    def add_live(self, run_ids: Collection[str]) -> int:
        """Pack the finished runs among `run_ids` without listing the files of any other run."""
        return self.add(list_live_runs(self.system, self.folder, run_ids), set(run_ids))

    def add(self, listing: Listing, run_ids: set[str]) -> int:
        """Pack the finished runs among `run_ids`, given their files; return their number."""
        # A killed process may have packed these runs without deleting their per-run files.
        _remove(self.system, (f"{self.folder}/{LIVE}/{run_id}" for run_id in run_ids & self.packed))
        results_by_run = _read_finished(listing, sorted(run_ids - self.packed))
        if not results_by_run:
            return 0
        has_numbered_pack = bool(self.last)
        last_pack_is_full = len(self.last) >= SIZE
        if not has_numbered_pack or last_pack_is_full:
            self.number += 1
            self.last = set()
        pack_name = _numbered_pack(self.number)
        kept_ids = self.last
        write_pack(self.system, self.folder, pack_name, kept_ids, results_by_run)
        self.last.update(results_by_run.keys())
        self.packed.update(results_by_run.keys())
        return len(results_by_run)


def _numbered_pack(number: int) -> str:
    return f"pack-{number:05d}.parquet"


def write_pack(
    system: fs.FileSystem, folder: str, name: str, there: set[str], ended: dict[str, Rows]
) -> int:
    """Move the results of finished runs into a new or existing pack; return the number of runs.

    Args:
        system, folder: The sweep's filesystem and folder.
        name: The pack's file name, which is the same in each table's folder.
        there: The IDs of the runs that are already in the pack and are to stay. Its other rows are
            dropped, such as those that an interrupted write has left.
        ended: The results of the finished runs to add, by run ID.
    """
    kept_ids = there
    results_by_run = ended
    if not results_by_run:
        return 0
    for table in ORDER:
        new_rows = [part for results in results_by_run.values() for part in results[table]]
        _write_pack_file(system, folder, table, name, kept_ids, new_rows)
    _remove(system, (f"{folder}/{LIVE}/{run_id}" for run_id in results_by_run))
    return len(results_by_run)


def _write_pack_file(
    system: fs.FileSystem,
    folder: str,
    table: str,
    pack_name: str,
    kept_ids: set[str],
    new_rows: list[pa.Table],
) -> None:
    """Write one table of a pack: keep the rows of the runs `kept_ids`, and append `new_rows`."""
    path = f"{folder}/{table}/{pack_name}"
    with files.as_store_error(path):
        exists = system.get_file_info(path).type == fs.FileType.File
    parts = []
    if exists and kept_ids:  # A Parquet file cannot grow, so its rows are written again.
        parts.append(select_runs(read_file(system, table, RunFile(path)), kept_ids))
    parts += new_rows

    row_count = sum(len(part) for part in parts)
    if row_count > 0:
        combined = concatenate_tables(parts)
        # `write_columns` records any new columns in the sweep's schema, for external programs.
        write_columns(system, folder, table, combined.schema)
        write(system, path, combined)
    elif exists:
        system.delete_file(path)


def _read_finished(listing: Listing, run_ids: Collection[str]) -> dict[str, Rows]:
    """Read the result tables of the given runs, skipping runs that are in progress or damaged."""
    files_by_run: dict[str, dict[str, list[RunFile]]] = {
        run_id: {table: [] for table in ORDER} for run_id in run_ids
    }
    for table in ORDER:
        for file in listing.run_files[table]:
            if file.run_id in files_by_run and _is_live(file):
                files_by_run[file.run_id][table].append(file)

    def read_run(run_id: str) -> Rows:
        return _read_if_finished(listing.system, run_id, files_by_run[run_id])

    with ThreadPoolExecutor(8) as pool:
        ids_and_results = zip(run_ids, pool.map(read_run, run_ids), strict=True)
        return {run_id: results for run_id, results in ids_and_results if results}


def _read_if_finished(
    system: fs.FileSystem, run_id: str, files_by_table: dict[str, list[RunFile]]
) -> Rows:
    """Return a run's results, or {} if it is in progress or one of its files is damaged."""
    results: Rows = {}
    try:
        for table, run_files in files_by_table.items():
            # A file is left out if another file also contains its rounds.
            distinct_files = without_overlaps(run_files, [run_id])
            results[table] = [read_file(system, table, file) for file in distinct_files]
    except (DamagedFileError, files.MissingResultError):
        return {}
    # A run has at most one file of the `runs` table.
    has_ended = results["runs"] and _status(*results["runs"]) != "running"
    return results if has_ended else {}


def _status(run_row: pa.Table) -> str:
    """Return a run's status, such as "completed", given its single row of the `runs` table."""
    return str(run_row["status"][0].as_py())


def last_number(packs: Collection[str]) -> int:
    """Return the highest N among file names of the form `pack-N.parquet`, or 0 if there is none."""
    # The slice takes the five digits after "pack-".
    return max((int(name[5:10]) for name in packs if name.startswith("pack-")), default=0)


def members(listing: Listing, table: str = "runs") -> dict[str, set[str]]:
    """Return the run IDs in each pack of a result table, by the pack's file name."""
    packs = listing.packs[table]
    id_tables = read(listing.system, table, list(packs.values()), ["run_id"])
    return {
        name: set(id_table["run_id"].unique().to_pylist())
        for name, id_table in zip(packs, id_tables, strict=True)
    }


# The remaining functions take runs out of packs, after a crash or before they restart or resume.


def clean_up(root: Place, sweep: str) -> set[str]:
    """Delete incomplete writes from a sweep's folder and return the IDs of all stored runs.

    A killed process can leave temporary files, or results that it had only partly packed.
    """
    system, folder = folder_of(root, sweep)
    files.remove_partial(system, folder)
    listing = list_results(system, folder)
    committed_ids_by_pack = members(listing)
    # An interrupted `write_pack` may have written a run's rows to the other tables, but not yet to
    # `runs`. These orphaned rows are dropped; the run still has its per-run files.
    tables_except_runs = ORDER[:-1]
    for table in tables_except_runs:
        for pack_name, run_ids in members(listing, table).items():
            if orphaned_ids := run_ids - committed_ids_by_pack.get(pack_name, set()):
                file = listing.packs[table][pack_name]
                _drop_runs(system, file.path, read_file(system, table, file), orphaned_ids)
    unpacked_ids = {file.run_id for run_files in listing.run_files.values() for file in run_files}
    return unpacked_ids.union(*committed_ids_by_pack.values())


def remove_or_unpack(
    root: Place, sweep: str, *, delete: Collection[str] = (), reopen: Collection[str] = ()
) -> None:
    """Prepare stored runs to be restarted or resumed.

    The results of the run IDs in `delete` are deleted. Those of the run IDs in `reopen` are moved
    from their packs back to per-run files, so that further rounds can be added.
    """
    deleted_ids = set(delete)
    reopened_ids = set(reopen)
    if not (dropped_ids := deleted_ids | reopened_ids):
        return
    system, folder = folder_of(root, sweep)
    listing = list_results(system, folder)
    for pack_name, run_ids in members(listing).items():
        if not run_ids & dropped_ids:
            continue
        pack_tables = read_pack(listing, pack_name)
        for run_id in sorted(run_ids & reopened_ids):
            unpack_run(system, f"{folder}/{LIVE}/{run_id}", run_id, pack_tables)
        # In the reversed order, the `runs` table is rewritten first. After a crash, the runs thus
        # count as unpacked, and `clean_up` drops their rows from the other tables.
        for table in reversed(ORDER):
            if table in pack_tables:
                path = listing.packs[table][pack_name].path
                _drop_runs(system, path, pack_tables[table], dropped_ids)
    # A deleted run that was not packed has a folder of per-run files, which is removed.
    unpacked_files = (file for run_files in listing.run_files.values() for file in run_files)
    run_folders = (
        file.path.rpartition("/")[0] for file in unpacked_files if file.run_id in deleted_ids
    )
    _remove(system, run_folders)


def read_pack(listing: Listing, name: str) -> dict[str, pa.Table]:
    """Read the pack called `name` from every result table's folder.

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
    """Extract one run's results from a pack, and write them as per-run files.

    Args:
        system: The sweep's filesystem.
        folder: The folder for this run's files, such as `SWEEP/_live/RUN_ID`.
        run_id: The ID that the run has in the pack.
        rows: The pack's Arrow tables by table name, as `read_pack` returns them.
        name: A new ID under which the run is written. By default, it keeps `run_id`.
    """
    pack_tables = rows
    new_id = name
    for table, packed_rows in pack_tables.items():
        run_rows = select_runs(packed_rows, [run_id])
        if not len(run_rows):
            continue
        if new_id:
            id_column = pa.array([new_id] * len(run_rows)).cast(run_rows["run_id"].type)
            run_rows = with_run_id(run_rows, id_column)
        write(system, f"{folder}/{_run_file_name(table, run_rows)}", run_rows)


def _run_file_name(table: str, run_rows: pa.Table) -> str:
    """Return the name of the per-run file that holds all of a run's rows of a table.

    If the table has rounds, the name states their range, as in `rounds-00001-00005.parquet`.
    """
    if "round" not in ROW_KEYS[table]:  # `ROW_KEYS` lists the columns that identify a row.
        return file_name(table)
    last_round = pc.max(run_rows["round"]).as_py()
    return file_name(table, first=1, last=last_round)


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
