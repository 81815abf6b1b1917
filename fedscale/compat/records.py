"""Records of the first version: read as they are; a sweep that goes on with them gives them today's
form, one run after the other. A run appears in its new place before it leaves the old one."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyarrow import fs

from fedscale.compat import clusters, settings
from fedscale.compat.calls import configuration
from fedscale.compat.decorators import warn_once
from fedscale.part import ConfigError
from fedscale.records import checkpoint, files, journal, packs
from fedscale.records.listing import (
    ALL_COLUMNS,
    LIVE,
    Listing,
    RunFile,
    folder_of,
    look,
    without_overlaps,
)
from fedscale.records.schemas import common, rewritten
from fedscale.records.tables import joined, read_file

if TYPE_CHECKING:
    from fedscale.config import RunConfig

ENTRIES = {
    "stats.": "sent.stats.",
    "kept.steps": "kept.moments.0.steps",
    "kept.moment.0.": "kept.moments.0.{}.",
    "kept.moment.1.": "kept.moments.0.v.",
}
"""Beginning of an entry of a state → its name today; {}: m of Adam, b of the others."""


def runs(original: Any, *args: Any) -> tuple[pa.Table, set[str]]:
    """Return the table of runs with the columns of today."""
    rows, packed = original(*args)
    names = rows.column_names
    first = pa.scalar(False)
    if "config" in names and not {*names}.isdisjoint(settings.RENAMED):
        first = pa.array([settings.is_first(settings.tree(t.as_py())) for t in rows["config"]])
        for before, now in settings.METHODS.items():
            there = pc.and_(first, pc.equal(rows["method"], before))
            if pc.any(there).as_py():
                warn_once(
                    f"{before} of these records is called {now} now: {settings.ANOTHER[before]}"
                )
                rows = _with(rows, "method", pc.if_else(there, now, rows["method"]))
    for before in (name for name in (*settings.RENAMED, *settings.CHOSEN) if name in names):
        values, now = rows[before], settings.replaced(before)
        chosen, counts = before in settings.CHOSEN, first
        if chosen:  # it decides, unless it has the value that decides nothing
            counts = pc.and_(first, pc.not_equal(values, settings.CHOSEN[before][1]))
        values = pc.if_else(pc.fill_null(counts, False), values, pa.scalar(None, values.type))
        if now in rows.column_names:
            known = rows[now].cast(values.type, safe=False)
            values = pc.coalesce(*((values, known) if chosen else (known, values)))
        rows = _with(rows.drop_columns(before), now, values)
    return clusters.columns(rows), packed


def _with(rows: pa.Table, name: str, values: Any) -> pa.Table:
    place = rows.schema.get_field_index(name)
    return rows.append_column(name, values) if place < 0 else rows.set_column(place, name, values)


def write_columns(
    original: Any, system: fs.FileSystem, folder: str, table: str, columns: pa.Schema
) -> None:
    """Let other readers see the columns of runs that the first version left in the same folder."""
    place = f"{folder}/{table}"
    if system.get_file_info(f"{place}/{ALL_COLUMNS}").type == fs.FileType.NotFound:
        chosen = fs.FileSelector(place, recursive=True, allow_not_found=True)
        there = [info.path for info in system.get_file_info(chosen) if "/run_id=" in info.path]
        found = [path for path in there if path.endswith(".parquet")]
        columns = common([columns, *(pq.read_schema(path, filesystem=system) for path in found)])
    original(system, folder, table, columns)


def pack(original: Any, ledger: Any, console: Any, run_ids: Any = None) -> None:
    """Give the records of a sweep today's form, before it begins."""
    if run_ids is None and not ledger.lost:
        with suppress(files.StoreError):  # who reads it next is told
            upgrade(*ledger.place)
    original(ledger, console, run_ids)


def upgrade(root: str, sweep: str) -> None:
    """Give a sweep's runs, states and searches of the first version the form and names of today.

    Runs whose settings are not possible any more stay as they are, and those whose results were put
    right since.

    Raises:
        StoreError: something cannot be read or written.
    """
    system, folder = folder_of(root, sweep)
    listing = look(system, folder)
    run_files = listing.run_files["runs"]
    living = {file.run_id: file for file in run_files if f"/{LIVE}/" in file.path}
    old = [file for file in run_files if file.run_id not in living]
    packed = set[str]().union(*packs.members(listing).values()) if old else set()
    for file in old:
        (row,) = read_file(system, "runs", file).to_pylist()
        with suppress(ConfigError):
            run = configuration(settings.tree(row["config"]))
            if any(part.correction for part in run.parts):
                continue  # its numbers were wrong: it is made again
            if run.run_id not in packed | living.keys():
                _move_state(root, sweep, file.run_id, run)
                _write_rows(listing, file.run_id, row, run)
            elif run.run_id in packed or row["start"] != _start(system, living[run.run_id]):
                continue  # it was made again since
            for table in packs.ORDER:
                files.remove_folder(system, f"{folder}/{table}/run_id={file.run_id}")
    searches = journal.read(files.join(root, sweep))
    if any("local.optimizer" in search["about"] for search in searches):
        journal.write(files.join(root, sweep), [_search(search) for search in searches])


def _start(system: fs.FileSystem, file: RunFile) -> str:
    return str(read_file(system, "runs", file)["start"][0].as_py())


def _write_rows(listing: Listing, old: str, row: Mapping[str, Any], run: RunConfig) -> None:
    """Write a run's rows under its new name, those of `runs` last: with them it is whole."""
    rows, system = dict[str, pa.Table](), listing.system
    for table in packs.ORDER[:-1]:
        mine = without_overlaps(listing.run_files[table], [old])
        if mine:
            rows[table] = joined([read_file(system, table, file) for file in mine])
    now = rewritten(row, method=run.method, config=run.json_text())
    # Who reads the files themselves finds the settings by their earlier names, too.
    for name in settings.RENAMED | settings.CHOSEN:
        if row.get(name) is not None:
            now = now.append_column(name, pa.array([row[name]]))
    folder = f"{listing.folder}/{LIVE}/{run.run_id}"
    packs.give_back(system, folder, old, {**rows, "runs": now}, run.run_id)


def _move_state(root: str, sweep: str, old: str, run: RunConfig) -> None:
    """Write a run's state under its new name and with the entries of today."""
    place = files.join(root, sweep)
    saved = checkpoint.read(place, old)
    if saved is None:
        return
    first = "m" if run.optimizer and run.optimizer.display_name == "adam" else "b"
    carried = run.optimizer is not None and run.optimizer.carry
    payload = {}
    for name, value in saved.payload.items():
        before = next((each for each in ENTRIES if name.startswith(each)), "")
        if carried or not name.startswith("kept."):  # others begin anew after a measured round
            now = ENTRIES.get(before, "").format(first)
            payload[now + name.removeprefix(before)] = value
    checkpoint.write(root, sweep, run.run_id, replace(saved, payload=payload))
    checkpoint.remove(root, sweep, old)


def _search(search: Mapping[str, Any]) -> dict[str, Any]:
    """Return a search of the journal with the settings of today."""
    about = search["about"]
    if "local.optimizer" not in about:
        return dict(search)
    others = ("metric", "seeds", "mode", "space")
    run = configuration({key: value for key, value in about.items() if key not in others})
    space = {settings.replaced(key): axis for key, axis in about["space"].items()}
    events = [
        [kind, number, settings.today(value) if kind == "ask" else value]
        for kind, number, value in search["events"]
    ]
    now = {key: about[key] for key in others} | {"space": space}
    return {"about": {**run.content(), **now, "seed": about["seed"]}, "events": events}


def skip_completed(original: Any, plan: Any, console: Any) -> Any:
    """Adapt `Plan.skip_completed`."""
    return original(plan, console)
