"""Runs that are there already, taken over: under new names, from other sweeps, from shorter runs.

Only the one writer of a sweep calls what is here.
"""

from __future__ import annotations

import json
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import suppress

import pyarrow as pa
from pyarrow import fs

from fedscale.records import packs
from fedscale.records.files import Place, StoreError
from fedscale.records.keys import filled
from fedscale.records.listing import LIVE, file_name, folder_of, look
from fedscale.records.provenance import versions
from fedscale.records.schemas import rewritten
from fedscale.records.tables import joined, only, read_file, write, write_columns


def rename(root: Place, sweep: str, names: Mapping[str, tuple[str, str]]) -> None:
    """Write another case and label into the records of runs.

    Args:
        root: folder or URI of the results.
        sweep: name of the sweep.
        names: run → (case, label).

    Raises:
        StoreError: something cannot be read or written.
    """
    system, folder = folder_of(root, sweep)
    listing = look(system, folder)
    for file in [*listing.packs["runs"].values(), *listing.run_files["runs"]]:
        rows = read_file(system, "runs", file)
        renamed = names.keys() & {*rows["run_id"].to_pylist()}
        if not renamed:
            continue
        new = []
        for row in only(rows, renamed).to_pylist():
            case, label = names[row["run_id"]]
            tree = {**json.loads(row["config"]), "case": case}
            text = json.dumps(tree, sort_keys=True, separators=(",", ":"))
            new.append(rewritten(row, label=label, config=text))
        unchanged = only(rows, {*rows["run_id"].to_pylist()} - renamed)
        together = joined([unchanged, *new])
        write_columns(system, folder, "runs", together.schema)
        write(system, file.path, together)


def copy(
    root: Place,
    sources: Iterable[str],
    sweep: str,
    configs: Mapping[str, str],
    labels: Mapping[str, str],
) -> dict[str, str]:
    """Copy complete runs of other sweeps; return the sweep that each comes from.

    Only those that would come out the same here: of the same layout, made by the same versions.

    Args:
        root: folder or URI of the results.
        sources: names of the other sweeps.
        sweep: name of the sweep that gets them.
        configs: run → its configuration here, as JSON.
        labels: run → its label here, if it has one.

    Raises:
        StoreError: something cannot be written.
    """
    system, folder = folder_of(root, sweep)
    own = packs.members(look(system, folder))
    left = {run: json.loads(configs[run]) for run in configs.keys() - set().union(*own.values())}
    number, copied_from = packs.last_number(own), dict[str, str]()
    for source in sources:
        for inside, rows in _with(*folder_of(root, source), left):
            copies: dict[str, packs.Rows] = {}
            for row in only(rows["runs"], inside).to_pylist():
                run_id, asked = row["run_id"], left[row["run_id"]]
                same = {**filled(json.loads(row["config"])), "case": asked["case"]} == asked
                if row["status"] == "completed" and same and row["versions"] == versions():
                    now = {"label": labels.get(run_id, ""), "config": configs[run_id]}
                    copied = {name: [only(of_all, [run_id])] for name, of_all in rows.items()}
                    copied["runs"] = [rewritten(row, sweep=sweep, **now)]
                    copies[run_id] = {table: copied.get(table, []) for table in packs.ORDER}
            if copies:
                number += 1
                packs.write_pack(system, folder, f"pack-{number:05d}.parquet", set(), copies)
            for run_id in copies:
                copied_from[run_id] = source
                del left[run_id]
    return copied_from


def _with(
    system: fs.FileSystem, folder: str, run_ids: Collection[str]
) -> Iterator[tuple[set[str], dict[str, pa.Table]]]:
    """Yield each pack that has some of the runs: which, and its tables.

    A sweep may write there: rows of other runs may not be whole. What is damaged is passed over.
    """
    with suppress(StoreError):  # who reads that sweep itself is told
        listing = look(system, folder)
        for name, inside in packs.members(listing).items():
            if mine := inside & {*run_ids}:
                with suppress(StoreError):
                    rows = packs.of_pack(listing, name)
                    yield mine, rows


def branch(
    root: Place, sweep: str, starts: Mapping[str, str], configs: Mapping[str, str]
) -> set[str]:
    """Give new runs the rows of packed ones, as files of their own; return which got them.

    Args:
        root: folder or URI of the results.
        sweep: name of the sweep.
        starts: new run → the run whose rows it gets.
        configs: new run → its configuration, as JSON.

    Raises:
        StoreError: something cannot be read or written.
    """
    system, folder = folder_of(root, sweep)
    listing, branched = look(system, folder), set[str]()
    for name, inside in packs.members(listing).items():
        branches = {new: old for new, old in starts.items() if old in inside}
        rows = packs.of_pack(listing, name) if branches else {}
        for new, old in branches.items():
            (row,) = only(rows["runs"], [old]).to_pylist()
            now = rewritten(row, run_id=new, config=configs[new], status="running")
            write(system, f"{folder}/{LIVE}/{new}/{file_name('runs')}", now)
            further = {table: of_all for table, of_all in rows.items() if table != "runs"}
            packs.give_back(system, f"{folder}/{LIVE}/{new}", old, further, new)
            branched.add(new)
    return branched
