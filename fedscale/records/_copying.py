"""Find matching runs in other sweeps, and copy those that did not complete.

Callers must hold the lock of the destination sweep.

A sweep's folder holds the Parquet tables named in `SCHEMAS`: `runs`, `rounds`, `clients` and
`clusters`. A run first writes its own files under `LIVE` (it is unpacked), and is later moved into
a pack, a file that holds many runs. `packs.Rows` maps each table's name to the Arrow tables with
one run's rows.

The copying functions take the results folder `root`, the names of the sweeps to copy from
(`sources`), and the name of the destination `sweep`. `configs` and `labels` give each wanted run
ID's JSON configuration and baseline label in the destination sweep.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from fedscale.records import checkpoint, files, packs
from fedscale.records.files import Place, StoreError
from fedscale.records.keys import fill_added_settings
from fedscale.records.listing import (
    LIVE,
    Listing,
    RunFile,
    folder_of,
    list_results,
    without_overlaps,
)
from fedscale.records.provenance import OTHER_VERSIONS, versions
from fedscale.records.schemas import SCHEMAS, STATUSES, update_run_row
from fedscale.records.tables import concatenate_tables, read, read_file, select_runs


def copy_stopped(
    root: Place,
    sources: Iterable[str],
    sweep: str,
    configs: Mapping[str, str],
    labels: Mapping[str, str],
    statuses: Collection[str],
) -> set[str]:
    """Copy runs that ended with one of `statuses`, such as "diverged"; return their IDs."""
    missing = set(configs)
    for source in sources:
        for runs in matching_runs(root, source, configs, missing, statuses):
            for run_id, rows in runs.items():
                rows["runs"] = [adopt(rows, sweep, configs[run_id], labels.get(run_id, ""))]
                _write_unpacked(root, sweep, run_id, rows)
            missing -= runs.keys()
    return configs.keys() - missing


def copy_checkpoints(
    root: str,
    sources: Iterable[str],
    sweep: str,
    configs: Mapping[str, str],
    labels: Mapping[str, str],
) -> set[str]:
    """Copy each unfinished run's latest checkpoint, and its results up to it; return the run IDs.

    If several sources have a run, the checkpoint of the latest round wins. A source may be running:
    a checkpoint that it replaces meanwhile is skipped.
    """
    unfinished = set(STATUSES) - {"completed"}
    copied_round: dict[str, int] = {}
    for source in sources:
        for runs in matching_runs(root, source, configs, set(configs), unfinished):
            for run_id, rows in runs.items():
                with suppress(StoreError):
                    saved = checkpoint.read(files.join(root, source), run_id)
                    if not saved:
                        continue
                    is_latest = saved.round > copied_round.get(run_id, 0)
                    has_results = saved.round <= _num_rounds(rows)
                    if not (is_latest and has_results):
                        continue
                    _drop_rounds_after(rows, saved.round)
                    config = configs[run_id]
                    label = labels.get(run_id, "")
                    rows["runs"] = [adopt(rows, sweep, config, label, status="running", reason="")]
                    checkpoint.write(root, sweep, run_id, saved)
                    _write_unpacked(root, sweep, run_id, rows)
                    copied_round[run_id] = saved.round
    return set(copied_round)


def _num_rounds(rows: packs.Rows) -> int:
    """Return the number of rounds whose results are stored."""
    return sum(map(len, rows["rounds"]))


def _drop_rounds_after(rows: packs.Rows, last_round: int) -> None:
    for name in ("rounds", "clients"):
        is_kept = pc.field("round") <= last_round
        rows[name] = [part.filter(is_kept) for part in rows[name]]


def _write_unpacked(root: Place, sweep: str, run_id: str, rows: packs.Rows) -> None:
    """Replace a run's own files in `sweep` with `rows`."""
    system, folder = folder_of(root, sweep)
    tables = {name: concatenate_tables(rows[name]) for name in SCHEMAS if rows[name]}
    files.remove_folder(system, f"{folder}/{LIVE}/{run_id}")
    packs.unpack_run(system, f"{folder}/{LIVE}/{run_id}", run_id, tables)


def stored_run_ids(root: Place, sweep: str) -> set[str]:
    """Return the IDs of all runs in a sweep; none if its files are damaged."""
    with suppress(StoreError):
        listing = list_results(*folder_of(root, sweep))
        unpacked = {file.run_id for file in listing.run_files["runs"]}
        return unpacked.union(*packs.members(listing).values())
    return set()


def adopt(rows: packs.Rows, sweep: str, config: str, label: str, **changes: str) -> pa.Table:
    """Return a copied run's row of the `runs` table, with its names in the destination sweep."""
    (row,) = rows["runs"][0].to_pylist()
    return update_run_row(row, sweep=sweep, label=label, config=config, **changes)


def matching_runs(
    root: Place,
    source: str,
    configs: Mapping[str, str],
    wanted: Set[str],
    statuses: Collection[str],
) -> Iterator[dict[str, packs.Rows]]:
    """Yield the results of the `wanted` runs that the sweep `source` has stored, in batches.

    A run must have its configuration in `configs`, the installed package versions and one of
    `statuses`. Damaged files are skipped; they are reported when that sweep itself is loaded.
    """

    def matching_ids(runs: pa.Table) -> list[str]:
        return [
            row["run_id"]
            for row in runs.to_pylist()
            if row["run_id"] in wanted
            and row["status"] in statuses
            and _is_same_run(row, configs[row["run_id"]])
        ]

    with suppress(StoreError):
        listing = list_results(*folder_of(root, source))
        # `members` maps each pack's file name to the IDs of its runs.
        members = packs.members(listing)
        for pack_name, run_ids in members.items():
            if not run_ids & wanted:
                continue
            with suppress(StoreError):
                # The small `runs` table shows whether the whole pack is worth reading.
                runs = read_file(listing.system, "runs", listing.packs["runs"][pack_name])
                if found := matching_ids(runs):
                    pack = packs.read_pack(listing, pack_name)
                    yield {run_id: _rows_of(pack, run_id) for run_id in found}
        packed_ids: set[str] = set().union(*members.values())
        yield from _unpacked_runs(listing, wanted - packed_ids, matching_ids)


def _rows_of(pack: Mapping[str, pa.Table], run_id: str) -> packs.Rows:
    return {name: [select_runs(pack[name], [run_id])] if name in pack else [] for name in SCHEMAS}


def _unpacked_runs(
    listing: Listing, wanted: Set[str], matching_ids: Callable[[pa.Table], list[str]]
) -> Iterator[dict[str, packs.Rows]]:
    """Yield batches of the `wanted` runs that a killed or running sweep has in per-run files.

    `matching_ids` returns the IDs of those rows of a `runs` table that may be copied.
    """
    batch: dict[str, packs.Rows] = {}
    for run_id, files_by_table in _live_files(listing, wanted).items():
        with suppress(StoreError):
            run_tables = (
                read_file(listing.system, "runs", file) for file in files_by_table["runs"]
            )
            if any(map(matching_ids, run_tables)):
                rows = {
                    name: read(listing.system, name, without_overlaps(table_files, [run_id]))
                    for name, table_files in files_by_table.items()
                }
                # If the run completed after its files were listed, its last rounds are missing.
                (row,) = rows["runs"][0].to_pylist()
                if row["status"] != "completed" or _has_all_rounds(rows, row["steps"]):
                    batch[run_id] = rows
        if len(batch) == packs.SIZE:
            yield batch
            batch = {}
    if batch:
        yield batch


def _live_files(listing: Listing, wanted: Set[str]) -> dict[str, dict[str, list[RunFile]]]:
    """Return the files under `LIVE` of the `wanted` runs, by run ID and then by table."""
    by_run: dict[str, dict[str, list[RunFile]]] = {}
    for table, run_files in listing.run_files.items():
        for file in run_files:
            if file.run_id in wanted and f"/{LIVE}/" in file.path:
                by_run.setdefault(file.run_id, {name: [] for name in SCHEMAS})[table].append(file)
    return by_run


def _has_all_rounds(rows: packs.Rows, steps: int) -> bool:
    """Return whether all `steps` rounds of a run are stored, with an evaluation of the last."""
    evaluated = [max(part["round"].to_pylist()) for part in rows["clients"]]
    return _num_rounds(rows) == steps == max(evaluated, default=0)


def _is_same_run(row: Mapping[str, Any], config: str) -> bool:
    """Return whether a stored run has the JSON configuration `config` and the current versions."""
    # `fill_added_settings` supplies the settings that an older release did not store.
    wanted = fill_added_settings(json.loads(config))
    # `case` only names the run within its sweep, so it may differ.
    stored = {**fill_added_settings(json.loads(row["config"])), "case": wanted["case"]}
    # A run that was resumed after an upgrade has the warning `OTHER_VERSIONS`.
    is_current = row["versions"] == versions() and OTHER_VERSIONS not in str(row["warnings"])
    return stored == wanted and is_current
