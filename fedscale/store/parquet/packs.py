"""Compact the results of finished runs into packs: Parquet files that hold many runs each.

A sweep's results are the tables `runs`, `rounds`, `clients` and `clusters`. A run in progress
writes its rows to small files in the folder `_live/RUN_ID`. After it ends, `pack` moves them to
`runs/pack-00001-HASH.parquet`, `rounds/pack-00001-HASH.parquet` and so on. Callers must hold the
sweep's lock; the threads of one process may call concurrently.

A pack never changes, and its name has a hash of its content, so the packs of two folders can be
put together. To remove runs from a pack, the others are written to a new one.

Each file is written atomically. `runs` is written last and deleted first, so a pack exists exactly
when its file of `runs` does. Rows are deleted only after their new copy exists, and `RunIndex`
counts one copy per run, which makes a crash at any point safe. `clean_up` removes the leftovers.
"""

from __future__ import annotations

import hashlib
import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping
from contextlib import suppress

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyarrow import fs

from fedscale.core.containers.slicing import batch_slices
from fedscale.store.checkpoints import checkpoint_files
from fedscale.store.checkpoints.retention import Retention
from fedscale.store.io import files
from fedscale.store.io.files import Place
from fedscale.store.io.pack_lock import exclusive
from fedscale.store.parquet import placeholders
from fedscale.store.parquet.index import ATTEMPT, Copy, RunIndex
from fedscale.store.parquet.listing import (
    LIVE,
    PACK,
    DamagedFileError,
    Listing,
    RunFile,
    folder_of,
    list_live_runs,
    list_results,
    result_file_name,
)
from fedscale.store.parquet.schemas import ROW_KEYS, SCHEMAS, unify_schemas
from fedscale.store.parquet.tables import (
    concatenate_tables,
    encode,
    read,
    read_file,
    select_runs,
    with_run_id,
    write,
    write_columns,
)

SIZE = 128
"""The largest number of runs in a new pack."""
ORDER = tuple(reversed(SCHEMAS))
"""The names of the tables, in the order in which they are packed.

`SCHEMAS` lists `runs` first, so it comes last here. Writing that table commits the pack.
"""

Rows = dict[str, list[pa.Table]]
"""One run's results: table name → the Arrow tables with its rows, one for each file."""
_HASH_DIGITS = 16
APPENDABLE_PACK = re.compile(r"pack-\d+\.parquet")
"""The name of a pack without a hash, which may have been extended in place."""


@exclusive()
def pack(
    root: Place, sweep: str, run_ids: Collection[str] | None = None, alone: bool = False
) -> int:
    """Compact finished runs into packs, and return the number of runs.

    A run with a damaged file is left unpacked, and `load` reports that file. The copies of
    the runs that do not count are deleted.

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
    unpacked_ids = set(_live_files(listing))
    if run_ids is not None:
        unpacked_ids &= set(run_ids)
    place = files.join(root, sweep)
    if alone:
        return sum(_pack_alone(listing, run_id, place) for run_id in unpacked_ids)
    packer = Packer(listing, _place=place)
    count = packer.add(listing, unpacked_ids)
    if run_ids is None and packer._duplicated_ids:
        _discard_replaced(packer._read_index(), packer._duplicated_ids, place)
    return count


def is_live(file: RunFile) -> bool:
    """Return whether a per-run file lies under `_live`, which is required for packing it.

    Per-run files in the tables' folders stay where they are.
    """
    return f"/{LIVE}/" in file.path


def _live_files(listing: Listing) -> dict[str, list[RunFile]]:
    """Return the files under `_live` by run ID, with those of the `runs` table last."""
    by_run = defaultdict(list)
    for table in ORDER:
        for file in filter(is_live, listing.run_files[table]):
            by_run[file.run_id].append(file)
    return dict(by_run)


def live_part(listing: Listing, run_ids: Collection[str]) -> Listing:
    """Return a listing of only the given runs' files under `_live`."""
    run_files = {
        table: [file for file in listed if file.run_id in run_ids and is_live(file)]
        for table, listed in listing.run_files.items()
    }
    return Listing(listing.system, listing.folder, run_files=run_files)


class Packer:
    """Adds packs to a sweep. It remembers the packed runs, so it reads the packs only once.

    It is valid until the packs are changed in another way, or one of its methods raises an error.
    """

    def __init__(self, listing: Listing, *, _place: str = "") -> None:
        self._place = _place
        """The sweep's path or URI. Without it, duplicate checkpoints are left to `clean_up`."""
        self.system = listing.system
        self.folder = listing.folder
        self.packed = set[str]()
        """The IDs of the runs in all packs."""
        self._duplicated_ids = set[str]()
        ids_by_pack = members(listing)
        for run_ids in ids_by_pack.values():
            self._duplicated_ids |= self.packed & run_ids
            self.packed |= run_ids
        self.number = last_number(listing.packs["runs"])
        """The highest number of a pack."""
        numbered = [name for name in ids_by_pack if name.startswith("pack-")]
        self.last = ids_by_pack[max(numbered)] if numbered else set[str]()
        """The IDs of the runs in that pack."""

    def _read_index(self) -> RunIndex:
        return RunIndex.read_undamaged(list_results(self.system, self.folder))

    def _next_prefix(self) -> str:
        self.number += 1
        return numbered_prefix(self.number)

    @exclusive()
    def add_live(self, run_ids: Collection[str]) -> int:
        """Pack the finished runs among `run_ids` without listing the files of any other run."""
        return self.add(list_live_runs(self.system, self.folder, run_ids), set(run_ids))

    @exclusive()
    def add(self, listing: Listing, run_ids: set[str]) -> int:
        """Pack the finished runs among `run_ids`, given their files; return their number."""
        live_ids = run_ids & _live_files(listing).keys()
        new_ids = live_ids - self.packed
        # The files of a packed run are leftovers, or belong to an attempt that replaces the pack's.
        if repeated_ids := live_ids & self.packed:
            new_ids |= {copy.run_id for copy in self._read_index().unpacked(repeated_ids)}
        ordered_ids = sorted(new_ids)
        batches = (set(ordered_ids[rows]) for rows in batch_slices(len(new_ids), SIZE))
        count = sum(self._add_pack(live_part(listing, batch)) for batch in batches)
        if repeated_ids:
            _discard_replaced(self._read_index(), repeated_ids, self._place)
        return count

    def _add_pack(self, listing: Listing) -> int:
        """Move the listed runs that have finished into one pack, and return their number."""
        index = RunIndex.read_undamaged(listing, columns=())
        results_by_run = _read_finished(index)
        if not results_by_run:
            return 0
        repeated = []
        for run_id, run_files in _live_files(listing).items():
            was_repeated = len({file.attempt for file in run_files}) > 1
            if was_repeated and run_id in results_by_run and run_id not in self.packed:
                repeated.append(index.chosen[run_id])
        _discard_other_checkpoints(repeated, self._place)
        self.packed.update(results_by_run)
        self.last = set(results_by_run)
        return write_new_pack(self.system, self.folder, self._next_prefix(), results_by_run)


class _SingleRunPacker(Packer):
    """Gives one run a pack of its own. It touches no other run's files, so it needs no lock."""

    def __init__(self, listing: Listing, run_id: str, place: str) -> None:
        self.run_id = run_id
        super().__init__(self._own_part(listing), _place=place)

    def _own_part(self, listing: Listing) -> Listing:
        own = live_part(listing, {self.run_id})
        prefixes = (self._next_prefix(), f"run-{self.run_id}.parquet")
        for table, packs in listing.packs.items():
            own.packs[table] = {name: packs[name] for name in packs if name.startswith(prefixes)}
        for name, file in list(own.packs["runs"].items()):
            try:
                read_file(own.system, "runs", file, ["run_id"])
            except DamagedFileError:  # The new results replace it.
                _delete_pack(own, name)
                del own.packs["runs"][name]
        return own

    def _read_index(self) -> RunIndex:
        return RunIndex.read_undamaged(self._own_part(list_results(self.system, self.folder)))

    def _next_prefix(self) -> str:
        return f"run-{self.run_id}~"


def _pack_alone(listing: Listing, run_id: str, place: str) -> int:
    """Move a run into a pack of its own, unless its latest attempt may still be training."""
    copies = RunIndex.read_undamaged(live_part(listing, {run_id})).copies.get(run_id)
    if not copies or max(copies, key=lambda copy: copy.attempt).status == "running":
        return 0
    return _SingleRunPacker(listing, run_id, place).add(listing, {run_id})


def numbered_prefix(number: int) -> str:
    """Return the start of the file names of the pack with this number."""
    return f"pack-{number:05d}-"


@exclusive()
def write_new_pack(system: fs.FileSystem, folder: str, prefix: str, ended: dict[str, Rows]) -> int:
    """Move the results of finished runs into a new pack, and return the number of runs.

    Args:
        system, folder: The sweep's filesystem and folder.
        prefix: The start of the pack's file name, which a hash of its content completes.
        ended: The results of the finished runs, by run ID.
    """
    tables = {}
    for table in ORDER:
        if parts := [part for results in ended.values() for part in results[table]]:
            tables[table] = concatenate_tables(parts)
    _write_tables(system, folder, prefix, tables)
    _remove(system, (f"{folder}/{LIVE}/{run_id}" for run_id in ended))
    return len(ended)


def _write_tables(
    system: fs.FileSystem, folder: str, prefix: str, tables: Mapping[str, pa.Table]
) -> None:
    """Write a pack's file for each table that has rows."""
    if "runs" in tables:
        tables = {**tables, "runs": placeholders.padded(system, folder, tables["runs"])}
    contents = {table: encode(tables[table]) for table in ORDER if len(tables.get(table, ()))}
    digest = hashlib.sha256(b"".join(contents.values())).hexdigest()[:_HASH_DIGITS]
    for table, content in contents.items():
        # `write_columns` records any new columns in the sweep's schema, for external programs.
        write_columns(system, folder, table, tables[table].schema)
        files.put(system, f"{folder}/{table}/{prefix}{digest}.parquet", content)


def _read_finished(index: RunIndex) -> dict[str, Rows]:
    """Read the results of the unpacked runs, skipping those that are in progress or damaged."""

    def read_run(copy: Copy) -> Rows:
        try:
            return index.read_own_files(copy)
        except DamagedFileError, files.MissingResultError:
            return {}

    ended = [copy for copy in index.unpacked(index.chosen) if copy.status != "running"]
    pairs = zip(ended, files.map_in_threads(index.listing.system, read_run, ended), strict=True)
    return {copy.run_id: results for copy, results in pairs if results}


def last_number(packs: Collection[str]) -> int:
    """Return the highest N among file names of the form `pack-N…`, or 0 if there is none."""
    return max((int(match[2] or 0) for match in map(PACK.fullmatch, packs) if match), default=0)


def members(listing: Listing, table: str = "runs") -> dict[str, set[str]]:
    """Return the run IDs in each pack of a result table, by the pack's file name."""
    packs = listing.packs[table]
    id_tables = read(listing.system, table, list(packs.values()), ["run_id"])
    return {
        name: set(id_table["run_id"].unique().to_pylist())
        for name, id_table in zip(packs, id_tables, strict=True)
    }


# The remaining functions take runs out of packs, after a crash or before they restart or resume.


@exclusive()
def clean_up(root: Place, sweep: str) -> set[str]:
    """Delete the files of a sweep that do not count, and return the IDs of all stored runs.

    A killed process can leave temporary files or incomplete packs. Retries and merged folders leave
    several copies of a run.
    """
    system, folder = folder_of(root, sweep)
    files.remove_partial(system, folder)
    listing = list_results(system, folder)
    index = RunIndex.read_undamaged(listing)
    _drop_uncommitted_rows(index)
    _restore_columns(listing)
    checkpoint_files.restore_markers(files.join(root, sweep))
    _discard_replaced(index, index.chosen, files.join(root, sweep))
    unpacked_ids = {file.run_id for run_files in listing.run_files.values() for file in run_files}
    return unpacked_ids | index.chosen.keys()


def _drop_uncommitted_rows(index: RunIndex) -> None:
    """Delete the packed rows whose runs are missing from their pack's file of `runs`."""
    listing = index.listing
    for table in ORDER[:-1]:
        for name, file in listing.packs[table].items():
            if name not in listing.packs["runs"]:
                files.delete_path(listing.system, file.path)
            elif APPENDABLE_PACK.fullmatch(name):
                run_ids = index.records[listing.packs["runs"][name]]["run_id"].to_pylist()
                stored_ids = read_file(listing.system, table, file, ["run_id"])
                if len(select_runs(stored_ids, run_ids)) < len(stored_ids):
                    rows = select_runs(read_file(listing.system, table, file), run_ids)
                    write(listing.system, file.path, rows)


def _restore_columns(listing: Listing) -> None:
    """Record the columns of all packs again, because a merge keeps only one side's record."""

    def read_schema(file: RunFile) -> pa.Schema:
        with suppress(pa.ArrowException, OSError):  # Loading the sweep reports the file.
            return pq.read_schema(file.path, filesystem=listing.system)
        return pa.schema([])

    for table, packs in listing.packs.items():
        if len(packs) > 1:
            schemas = files.map_in_threads(listing.system, read_schema, packs.values())
            distinct = {schema.serialize().to_pybytes(): schema for schema in schemas}
            write_columns(listing.system, listing.folder, table, unify_schemas(distinct.values()))


def _discard_other_checkpoints(chosen: Iterable[Copy], place: str) -> None:
    if place:
        retention = Retention(place)
        for copy in chosen:
            retention.keep_only(copy.run_id, copy.attempt)


def _discard_replaced(index: RunIndex, run_ids: Iterable[str], place: str) -> None:
    """Delete the rows and checkpoints of the copies of `run_ids` that do not count."""
    system = index.listing.system
    folder = index.listing.folder
    live_files = _live_files(index.listing)
    main_files = checkpoint_files.main_files(system, folder)
    checkpoint_counts = Counter(checkpoint_files.owner(name)[0] for name in main_files)
    packed_copies: list[Copy] = []
    saved_twice = []
    for run_id in index.chosen.keys() & run_ids:
        chosen = index.chosen[run_id]
        in_packs = [copy for copy in index.copies[run_id] if copy.pack and copy != chosen]
        if in_packs and not chosen.pack:  # Only packing shows that the chosen files are intact.
            continue
        if len(index.copies[run_id]) > 1 and index.awaits_replacement(run_id):
            continue  # The replacement resumes from its files.
        run_files = live_files.get(run_id, [])
        leftovers = [file for file in run_files if chosen.pack or file.attempt != chosen.attempt]
        if checkpoint_counts[run_id] > 1:
            saved_twice.append(chosen)
        packed_copies += in_packs
        if leftovers and chosen.pack:
            _remove(system, [f"{folder}/{LIVE}/{run_id}"])
        else:
            for file in leftovers:
                files.delete_path(system, file.path)
    _discard_other_checkpoints(saved_twice, place)
    _drop_from_packs(index, packed_copies)


def remove_or_unpack(
    root: Place, sweep: str, *, delete: Collection[str] = (), reopen: Collection[str] = ()
) -> None:
    """Prepare stored runs to be restarted or resumed.

    The results of the run IDs in `delete` are deleted. Those of the run IDs in `reopen` are moved
    from their packs back to per-run files, so that further rounds can be added.
    """
    if delete or reopen:  # Otherwise, the caller should not wait for a thread that is packing.
        _remove_or_unpack(*folder_of(root, sweep), set(delete), set(reopen))


@exclusive()
def _remove_or_unpack(
    system: fs.FileSystem, folder: str, deleted_ids: set[str], reopened_ids: set[str]
) -> None:
    listing = list_results(system, folder)
    index = RunIndex.read_undamaged(listing)
    for pack_name, run_ids in index.by_pack(reopened_ids).items():
        pack_tables = read_pack(listing, pack_name)
        for run_id in sorted(run_ids):
            _remove(system, [f"{folder}/{LIVE}/{run_id}"])
            unpack_run(system, f"{folder}/{LIVE}/{run_id}", run_id, pack_tables)
    dropped_ids = (deleted_ids | reopened_ids) & index.copies.keys()
    copies = (copy for run_id in dropped_ids for copy in index.copies[run_id])
    _drop_from_packs(index, [copy for copy in copies if copy.pack])
    # A deleted run that was not packed has a folder of per-run files, which is removed.
    unpacked_files = (file for run_files in listing.run_files.values() for file in run_files)
    run_folders = (
        file.path.rpartition("/")[0] for file in unpacked_files if file.run_id in deleted_ids
    )
    _remove(system, run_folders)


def read_pack(listing: Listing, name: str) -> dict[str, pa.Table]:
    """Read the pack called `name` from every result table's folder.

    Return {table name: Arrow table}.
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

    The files belong to the attempt that the run's row of the `runs` table names.

    Args:
        system: The sweep's filesystem.
        folder: The folder for this run's files, such as `SWEEP/_live/RUN_ID`.
        run_id: The ID that the run has in the pack.
        rows: The pack's Arrow tables by table name, as `read_pack` returns them.
        name: A new ID under which the run is written. By default, it keeps `run_id`.
    """
    pack_tables = rows
    new_id = name
    attempt = ""
    if "runs" in pack_tables:
        (record,) = select_runs(pack_tables["runs"], [run_id]).to_pylist()
        attempt = record.get(ATTEMPT) or ""
    for table, packed_rows in pack_tables.items():
        run_rows = select_runs(packed_rows, [run_id])
        if not len(run_rows):
            continue
        if new_id:
            id_column = pa.array([new_id] * len(run_rows)).cast(run_rows["run_id"].type)
            run_rows = with_run_id(run_rows, id_column)
        write(system, f"{folder}/{_run_file_name(table, attempt, run_rows)}", run_rows)


def _run_file_name(table: str, attempt: str, run_rows: pa.Table) -> str:
    """Return the name of the per-run file that holds all of a run's rows of a table.

    If the table has rounds, the name states their range, as in `rounds-00001-00005.parquet`.
    """
    if "round" not in ROW_KEYS[table]:  # `ROW_KEYS` lists the columns that identify a row.
        return result_file_name(table, attempt)
    rounds = pc.min_max(run_rows["round"]).as_py()
    return result_file_name(table, attempt, first=min(1, rounds["min"]), last=rounds["max"])


def _drop_from_packs(index: RunIndex, copies: Iterable[Copy]) -> None:
    """Replace the packs that hold any of `copies` by packs without them."""
    listing = index.listing
    dropped_by_pack = defaultdict(set)
    for copy in copies:
        dropped_by_pack[copy.pack].add(copy.run_id)
    for name, dropped_ids in dropped_by_pack.items():
        stored_ids = index.records[listing.packs["runs"][name]]["run_id"].to_pylist()
        kept_ids = set(stored_ids) - dropped_ids
        tables = read_pack(listing, name) if kept_ids else {}
        kept = {table: select_runs(rows, kept_ids) for table, rows in tables.items()}
        replace_pack(listing, name, kept)


def replace_pack(listing: Listing, name: str, tables: Mapping[str, pa.Table]) -> None:
    """Write a pack's successor, whose higher number lets it count first, and delete the pack."""
    prefix = numbered_prefix(last_number(listing.packs["runs"]) + 1)
    _write_tables(listing.system, listing.folder, prefix, tables)
    _delete_pack(listing, name)


def _delete_pack(listing: Listing, name: str) -> None:
    for table in reversed(ORDER):
        if name in listing.packs[table]:
            files.delete_path(listing.system, listing.packs[table][name].path)


def _remove(system: fs.FileSystem, folders: Iterable[str]) -> None:
    files.map_in_threads(
        system, lambda folder: files.remove_folder(system, folder), dict.fromkeys(folders)
    )
