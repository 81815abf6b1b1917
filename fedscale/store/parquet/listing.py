"""List a sweep's Parquet result files, both per-run files and multi-run files ("packs").

A sweep has the result tables named in `SCHEMAS`: `runs`, `rounds`, `clients` and `clusters`. A run
first writes its own files, such as `_live/RUN/rounds-00001-00005~ATTEMPT.parquet`. After it ends,
its rows are moved into a pack in each table's folder, such as `rounds/pack-00001-HASH.parquet`.
The attempt's ID and the hash may be absent from these names.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from pyarrow import fs

from fedscale.store.io import files
from fedscale.store.io.files import Place, StoreError
from fedscale.store.parquet.schemas import SCHEMAS

ALL_COLUMNS = "all-columns.parquet"
"""An empty table with every column. It sorts first, so Parquet readers adopt its schema."""
LIVE = "_live"
"""Subfolder for runs that are not packed yet. Parquet readers skip names that start with "_"."""

_TABLES = {"run" if table == "runs" else table: table for table in SCHEMAS}
"""The table for each prefix of a per-run file's name. Only "run" differs from its table's name."""
# A pack is `pack-00001-HASH.parquet`, or `run-RUN~HASH.parquet` if it holds a standalone run.
PACK = re.compile(r"(pack-(\d{5,})(-[0-9a-f]+)?|run-[^/]+)\.parquet")
ATTEMPT_ID = "[0-9a-f]{20}"
# This matches `RUN_ID/rounds-00001-00005.parquet` or `RUN_ID/run.parquet`. In a table's folder,
# the run's folder is `run_id=RUN_ID`. The groups are the run ID, the table's prefix, and the
# optional first round, last round and attempt.
_RUN_FILE = re.compile(
    rf"(?:run_id=)?([^/]+)/({'|'.join(_TABLES)})(?:-(\d{{5,}})-(\d{{5,}}))?"
    rf"(?:~({ATTEMPT_ID}))?\.parquet"
)


class RunFile(NamedTuple):
    """The path of a Parquet result file, with the run and the range of rounds that it covers.

    `run_id` is "" if the file holds several runs. The round numbers `first` and `last` are 0 if the
    file is not specific to a range of rounds. `attempt` is the ID of the attempt that wrote a
    per-run file. `stamp` has the size and modification time at which the file was listed.
    """

    path: str
    run_id: str = ""
    first: int = 0
    last: int = 0
    attempt: str = ""
    stamp: tuple[int, int] = (0, 0)


@dataclass(frozen=True)
class Listing:
    """The Parquet result files of a sweep, by table: multi-run files (packs) and per-run files."""

    system: fs.FileSystem
    folder: str
    packs: dict[str, dict[str, RunFile]] = field(default_factory=lambda: {t: {} for t in SCHEMAS})
    """Table → file name → pack. Packs with the same name hold the same runs in every table."""
    run_files: dict[str, list[RunFile]] = field(default_factory=lambda: {t: [] for t in SCHEMAS})
    """Table → per-run files, under `LIVE` or in the table's folder."""


class DamagedFileError(StoreError):
    """A result file is corrupt or inconsistent with the other files of its sweep."""

    @property
    def path(self) -> str:
        """The file's path for display, with which the message begins."""
        return files.display_path(str(self).partition(": ")[0])


def folder_of(place: Place, sweep: str) -> tuple[fs.FileSystem, str]:
    """Return the filesystem and path of a sweep's folder."""
    return files.locate(files.join(place, sweep))


def file_name(table: str, first: int = 0, last: int = 0) -> str:
    """Return the file name for one run's rows of a table, such as `rounds-00001-00005.parquet`.

    `first` and `last` are the rounds that the file covers; omit them for a table without rounds.
    """
    return result_file_name(table, "", first, last)


def result_file_name(table: str, attempt: str, first: int = 0, last: int = 0) -> str:
    """Return the name of an attempt's file of `table`, for the rounds `first` to `last`."""
    prefix = next(prefix for prefix, known in _TABLES.items() if known == table)
    stem = f"{prefix}-{first:05d}-{last:05d}" if last else prefix
    return f"{with_attempt(stem, attempt)}.parquet"


def with_attempt(stem: str, attempt: str) -> str:
    """Return a file's stem with the ID of its attempt, if it has one."""
    return f"{stem}~{attempt}" if attempt else stem


def is_pack(name: str) -> bool:
    """Return whether a file name in a result table's folder is that of a pack."""
    return bool(PACK.fullmatch(name))


def list_results(system: fs.FileSystem, folder: str) -> Listing:
    """List the Parquet result files in a sweep's folder.

    Per-run files are listed before multi-run files, so no run is missed if another process is
    moving its results from the former to the latter.

    Raises:
        StoreError: The folder cannot be listed or contains an unrecognized file.
    """
    listing = Listing(system, folder)
    for entry in _paths(system, f"{folder}/{LIVE}"):
        table, file = _run_file(entry, f"{folder}/{LIVE}")
        listing.run_files[table].append(file)
    for table in SCHEMAS:
        _add_table_folder(listing, table)
    return listing


def _add_table_folder(listing: Listing, table: str) -> None:
    """Add the files in a table's folder: packs, and any per-run files."""
    folder = f"{listing.folder}/{table}"
    for entry in _paths(listing.system, folder):
        path = entry.path
        relative = path.removeprefix(f"{folder}/")
        if is_pack(relative):
            listing.packs[table][relative] = entry
        elif relative != ALL_COLUMNS:
            table_of_file, file = _run_file(entry, folder)
            if table_of_file != table:
                raise StoreError(
                    f"{path}: this is not a file of the {table} table; move it elsewhere, since "
                    "this folder may contain only that result table's Parquet files"
                )
            listing.run_files[table].append(file)


def list_live_runs(system: fs.FileSystem, folder: str, run_ids: Collection[str]) -> Listing:
    """List the files of the given unpacked runs, at a cost that other runs do not affect."""
    listing = Listing(system, folder)
    live = f"{folder}/{LIVE}"
    for entries in files.map_in_threads(
        system, lambda run_id: _paths(system, f"{live}/{run_id}"), run_ids
    ):
        for table, file in (_run_file(entry, live) for entry in entries):
            listing.run_files[table].append(file)
    return listing


def list_live_files(system: fs.FileSystem, folder: str, table: str) -> list[RunFile]:
    """List the Parquet files of one result table, such as "rounds", in a single run's folder.

    A run's results stay in that folder until they are compacted into multi-run files.
    """
    parent = folder.rpartition("/")[0]
    entries = [_run_file(entry, parent) for entry in _paths(system, folder)]
    return [file for table_of_file, file in entries if table_of_file == table]


def without_overlaps(run_files: Iterable[RunFile], run_ids: Collection[str]) -> list[RunFile]:
    """Return the given runs' result files such that no round is included twice.

    A file is skipped if another file of the same run contains all of its rounds.

    Raises:
        DamagedFileError: The rounds of two files overlap only partially.
    """
    latest: dict[str, RunFile] = {}  # the last file that was kept, by run ID
    kept = []
    # A run's files are visited by their first round, and the longest first if that is equal. After
    # the rounds 1..10, a file with 1..5 or 6..10 is thus skipped, and one with 6..15 is an error.
    for file in sorted(run_files, key=lambda file: (file.run_id, file.first, -file.last)):
        if file.run_id not in run_ids:
            continue
        previous = latest.get(file.run_id, RunFile(""))  # The default covers no rounds.
        # A file without a range of rounds has `first` and `last` 0, so both conditions are false.
        ends_within_previous = 0 < file.last <= previous.last
        starts_within_previous = 0 < file.first <= previous.last
        if ends_within_previous:
            continue
        if starts_within_previous:
            raise DamagedFileError(
                f"{file.path}: the results of rounds {file.first}..{previous.last} are also in "
                f"{previous.path}, but each round may be stored only once; delete the run's folder "
                "to rerun it"
            )
        latest[file.run_id] = file
        kept.append(file)
    return kept


def _paths(system: fs.FileSystem, folder: str) -> list[RunFile]:
    """List the files under a folder recursively, skipping names that start with "." or "_".

    The paths are sorted. A missing folder gives an empty list.
    """
    return sorted(
        RunFile(info.path, stamp=(info.size, info.mtime_ns))
        for info in files.list_folder(system, folder, recursive=True)
        if not any(
            name.startswith((".", "_")) for name in info.path.removeprefix(folder).split("/")
        )
    )


def _run_file(entry: RunFile, folder: str) -> tuple[str, RunFile]:
    """Parse the path of a per-run file, and return the name of its table and its description.

    `folder` contains the runs' folders. It is either `_live` or the folder of a table.
    """
    path = entry.path
    match = _RUN_FILE.fullmatch(path.removeprefix(f"{folder}/"))
    if match is None:
        folder_name = folder.rpartition("/")[2]
        expected_content = "stored results" if folder_name == LIVE else f"{folder_name} table"
        raise StoreError(
            f"{path}: this is not a file of the {expected_content}; move it elsewhere, since this "
            "folder may contain only result files written by fedscale"
        )
    run_id, prefix, first, last, attempt = match.groups("")
    file = RunFile(path, run_id, int(first or 0), int(last or 0), attempt, entry.stamp)
    return _TABLES[prefix], file
