"""Reuse stored runs: relabel them, copy them from other sweeps, or extend shorter ones.

A sweep's results are Parquet tables, of which the table "runs" has one row per run. A run in
progress has files of its own, and finished runs are combined into packs, which are files that hold
many runs each.

Callers must hold the lock of the destination sweep.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping

from fedscale.store.copying import adopt, matching_runs
from fedscale.store.io.files import Place
from fedscale.store.io.pack_lock import exclusive
from fedscale.store.parquet import packs
from fedscale.store.parquet.index import RunIndex
from fedscale.store.parquet.listing import LIVE, folder_of, list_results
from fedscale.store.parquet.schemas import update_run_row
from fedscale.store.parquet.tables import concatenate_tables, read_file, select_runs, write


@exclusive()
def rename(root: Place, sweep: str, names: Mapping[str, tuple[str, str]]) -> None:
    """Change the names under which stored runs appear in tables and figures.

    `names` maps each run ID to its new (case, label). The case is the name of the run's scenario,
    which is part of its JSON configuration. The label is the name of a baseline run.
    """
    system, folder = folder_of(root, sweep)  # `system` is the file system, such as a local one.
    listing = list_results(system, folder)
    # The table "runs" is spread over the packs and the files of single runs.
    pack_files = listing.packs["runs"].values()
    single_run_files = listing.run_files["runs"]
    for file in [*pack_files, *single_run_files]:
        stored = read_file(system, "runs", file)
        stored_ids = set(stored["run_id"].to_pylist())
        renamed_ids = names.keys() & stored_ids
        if not renamed_ids:
            continue
        updated_rows = []
        for row in select_runs(stored, renamed_ids).to_pylist():
            case, label = names[row["run_id"]]
            config = {**json.loads(row["config"]), "case": case}
            config_json = json.dumps(config, sort_keys=True, separators=(",", ":"))
            # `update_run_row` returns the changed row as a table with one row.
            updated_rows.append(update_run_row(row, label=label, config=config_json))
        unchanged = select_runs(stored, stored_ids - renamed_ids)
        combined = concatenate_tables([unchanged, *updated_rows])
        if file.run_id:
            write(system, file.path, combined)
        else:
            name = file.path.rpartition("/")[2]
            packs.replace_pack(listing, name, packs.read_pack(listing, name) | {"runs": combined})


def copy(
    root: Place,
    sources: Iterable[str],
    sweep: str,
    configs: Mapping[str, str],
    labels: Mapping[str, str],
) -> dict[str, str]:
    """Copy matching completed runs from other sweeps and return each copied run's source sweep.

    A run matches only if its configuration, worker layout and package versions are identical.

    Args:
        root: The results folder or URI.
        sources: Names of the sweeps to copy from.
        sweep: Name of the destination sweep.
        configs: Run ID → JSON configuration in the destination sweep.
        labels: Run ID → label in the destination sweep, for baseline runs.
    """
    system, folder = folder_of(root, sweep)
    run_ids_by_pack = packs.members(list_results(system, folder))
    missing_ids = configs.keys() - set().union(*run_ids_by_pack.values())
    pack_number = packs.last_number(run_ids_by_pack)
    copied_from = dict[str, str]()
    for source in sources:
        # Each batch of matching runs becomes a new pack. A batch maps run IDs to their results,
        # which map the name of each table to a list of Arrow tables with the run's rows.
        for batch in matching_runs(root, source, configs, missing_ids, statuses={"completed"}):
            for run_id, results in batch.items():
                # `adopt` returns the run's row with this sweep's name, configuration and label.
                results["runs"] = [adopt(results, sweep, configs[run_id], labels.get(run_id, ""))]
            pack_number += 1
            packs.write_new_pack(system, folder, packs.numbered_prefix(pack_number), batch)
            copied_from |= dict.fromkeys(batch, source)
            missing_ids -= batch.keys()
    return copied_from


@exclusive()
def branch(
    root: Place, sweep: str, starts: Mapping[str, str], configs: Mapping[str, str]
) -> set[str]:
    """Start longer runs from the results of finished shorter ones; return the new run IDs.

    For example, the results of a 10-round run become the first 10 rounds of a 20-round run.

    Args:
        root: The results folder or URI.
        sweep: The sweep's name.
        starts: New run ID → ID of the run to copy.
        configs: New run ID → JSON configuration.
    """
    system, folder = folder_of(root, sweep)
    listing = list_results(system, folder)
    branched = set[str]()
    for pack_name, run_ids in RunIndex.read_undamaged(listing).by_pack(starts.values()).items():
        branches = {new_id: old_id for new_id, old_id in starts.items() if old_id in run_ids}
        tables = packs.read_pack(listing, pack_name)
        for new_id, old_id in branches.items():
            # The new run is stored as a run in progress, in a folder of its own under `LIVE`.
            run_folder = f"{folder}/{LIVE}/{new_id}"
            (row,) = select_runs(tables["runs"], [old_id]).to_pylist()
            updated = update_run_row(row, config=configs[new_id], status="running")
            # The record comes first, because rows without one would make the sweep unreadable.
            renamed = {"runs": updated} | {name: tables[name] for name in tables if name != "runs"}
            packs.unpack_run(system, run_folder, old_id, renamed, new_id)
            branched.add(new_id)
    return branched
