"""Find matching runs in other sweeps, and copy those that did not complete.

A sweep's folder holds four Parquet tables: `runs`, `rounds`, `clients` and `clusters`. A run first
writes its rows to files of its own ("unpacked"), and they are later moved into a pack, which holds
many runs. `matching_runs` reads runs from both places, and the `copy_*` functions write them to
the destination sweep as unpacked runs. Callers must hold the lock of the destination sweep.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Set
from contextlib import suppress
from typing import Any

import pyarrow as pa
import pyarrow.compute as pc

from fedscale.core.keys import fill_added_settings
from fedscale.store.checkpoints import checkpoint
from fedscale.store.history.provenance import OTHER_VERSIONS, versions
from fedscale.store.io import files
from fedscale.store.io.files import Place, StoreError
from fedscale.store.parquet import packs
from fedscale.store.parquet.index import ATTEMPT, RunIndex
from fedscale.store.parquet.listing import LIVE, folder_of, list_results
from fedscale.store.parquet.schemas import SCHEMAS, STATUSES, update_run_row
from fedscale.store.parquet.tables import concatenate_tables, read_file, select_runs

_RunResults = packs.Rows
"""One run's results, as a dict from a table's name to a list of Arrow tables with the run's rows.

The list has one Arrow table per file that was read. The `runs` table has a single row per run.
"""


def adopt(results: _RunResults, sweep: str, config: str, label: str, **changes: str) -> pa.Table:
    """Return a run's row of the `runs` table, changed so that it belongs to the sweep `sweep`.

    The row gets the JSON configuration `config`, the baseline label `label`, and any `changes`.
    """
    (row,) = results["runs"][0].to_pylist()
    return update_run_row(row, sweep=sweep, label=label, config=config, **changes)


def copy_stopped(
    root: Place,
    sources: Iterable[str],
    sweep: str,
    configs: Mapping[str, str],
    labels: Mapping[str, str],
    statuses: Collection[str],
) -> set[str]:
    """Copy the runs that ended with one of `statuses`, and return their IDs.

    Args:
        root: the results folder, which contains all sweeps.
        sources: the names of the sweeps to copy from. The first that has a run supplies it.
        sweep: the name of the destination sweep.
        configs: the JSON configuration of each wanted run, by run ID.
        labels: the labels of the runs that are baselines of the destination sweep, by run ID.
        statuses: the statuses of the runs to copy, such as "diverged".
    """
    missing_ids = set(configs)
    for source in sources:
        for batch in matching_runs(root, source, configs, missing_ids, statuses):
            for run_id, results in batch.items():
                results["runs"] = [adopt(results, sweep, configs[run_id], labels.get(run_id, ""))]
                _write_unpacked(root, sweep, run_id, results)
            missing_ids -= batch.keys()
    return configs.keys() - missing_ids


def copy_checkpoints(
    root: str,
    sources: Iterable[str],
    sweep: str,
    configs: Mapping[str, str],
    labels: Mapping[str, str],
) -> set[str]:
    """Copy each unfinished run's latest checkpoint, and its results up to it; return the run IDs.

    The arguments are those of `copy_stopped`. If several sources have a run, the checkpoint of the
    latest round wins.
    """
    unfinished_statuses = set(STATUSES) - {"completed"}
    copied_round: dict[str, int] = {}  # The round of each run's checkpoint that was copied last

    def copy_if_later(source: str, run_id: str, results: _RunResults) -> None:
        saved = checkpoint.read(files.join(root, source), run_id)
        if not saved or saved.attempt != (results["runs"][0][ATTEMPT][0].as_py() or ""):
            return
        is_later = saved.round > copied_round.get(run_id, 0)
        has_results = saved.round <= _num_rounds(results)
        if not (is_later and has_results):
            return
        drop_rounds_after(results, saved.round)
        config = configs[run_id]
        label = labels.get(run_id, "")
        results["runs"] = [adopt(results, sweep, config, label, status="running", reason="")]
        checkpoint.write(root, sweep, run_id, saved)
        _write_unpacked(root, sweep, run_id, results)
        copied_round[run_id] = saved.round

    for source in sources:
        for batch in matching_runs(root, source, configs, set(configs), unfinished_statuses):
            for run_id, results in batch.items():
                # A source that is still running may replace a checkpoint while it is being copied.
                # That checkpoint is then skipped.
                with suppress(StoreError):
                    copy_if_later(source, run_id, results)
    return set(copied_round)


def _num_rounds(results: _RunResults) -> int:
    """Return the number of rounds whose results are stored."""
    return sum(map(len, results["rounds"]))


def drop_rounds_after(results: _RunResults, last_round: int) -> None:
    """Remove the rows of the rounds later than `last_round` from a run's results."""
    for table in ("rounds", "clients"):
        is_kept = pc.field("round") <= last_round
        results[table] = [part.filter(is_kept) for part in results[table]]


def _write_unpacked(root: Place, sweep: str, run_id: str, results: _RunResults) -> None:
    """Replace a run's own files in `sweep` with `results`."""
    system, folder = folder_of(root, sweep)
    # `SCHEMAS` has the names of the four tables, and `LIVE` is the subfolder of the unpacked runs.
    tables = {name: concatenate_tables(results[name]) for name in SCHEMAS if results[name]}
    files.remove_folder(system, f"{folder}/{LIVE}/{run_id}")
    packs.unpack_run(system, f"{folder}/{LIVE}/{run_id}", run_id, tables)


def stored_run_ids(root: Place, sweep: str) -> set[str]:
    """Return the IDs of all runs in a sweep; none if its files are damaged."""
    with suppress(StoreError):
        listing = list_results(*folder_of(root, sweep))
        unpacked_ids = {file.run_id for file in listing.run_files["runs"]}
        # `packs.members` maps each pack's file name to the IDs of its runs.
        return unpacked_ids.union(*packs.members(listing).values())
    return set()


def matching_runs(
    root: Place,
    source: str,
    configs: Mapping[str, str],
    wanted: Set[str],
    statuses: Collection[str],
) -> Iterator[dict[str, _RunResults]]:
    """Yield the results of the `wanted` runs that the sweep `source` has stored, in batches.

    A batch maps run IDs to their results. A stored run matches if it has the configuration that
    `configs` gives for its ID, used the installed package versions, and has one of `statuses`.
    Damaged files are skipped; they are reported when the source sweep itself is loaded.
    """

    def matching_ids(runs: pa.Table) -> list[str]:
        """Return the IDs of the matching runs among some rows of the `runs` table."""
        return [
            row["run_id"]
            for row in runs.to_pylist()
            if row["run_id"] in wanted
            and row["status"] in statuses
            and _is_same_run(row, configs[row["run_id"]])
        ]

    with suppress(StoreError):
        listing = list_results(*folder_of(root, source))
        index = RunIndex.read_undamaged(listing)
        for pack_name, run_ids in index.by_pack(wanted).items():
            with suppress(StoreError):
                # A pack has one file per table. Its small `runs` file shows whether the others are
                # worth reading.
                runs = read_file(listing.system, "runs", listing.packs["runs"][pack_name])
                if found := matching_ids(select_runs(runs, run_ids)):
                    pack = packs.read_pack(listing, pack_name)
                    yield {run_id: _results_in_pack(pack, run_id) for run_id in found}
        unpacked_ids = {copy.run_id for copy in index.unpacked(wanted)}
        live = RunIndex.read_undamaged(packs.live_part(listing, unpacked_ids), columns=())
        yield from _unpacked_runs(live, matching_ids)


def _results_in_pack(pack: Mapping[str, pa.Table], run_id: str) -> _RunResults:
    """Return one run's results, given the tables of a pack by name."""
    return {name: [select_runs(pack[name], [run_id])] if name in pack else [] for name in SCHEMAS}


def _unpacked_runs(
    index: RunIndex, matching_ids: Callable[[pa.Table], list[str]]
) -> Iterator[dict[str, _RunResults]]:
    """Yield batches of the wanted runs that a killed or running sweep has in per-run files.

    `matching_ids` returns the IDs of those rows of a `runs` table that may be copied.
    """
    batch: dict[str, _RunResults] = {}
    for copy in index.unpacked(index.chosen):
        with suppress(StoreError):
            # A run may complete after its files were listed, so that the last ones are missing.
            lacks_rounds = copy.status == "completed" and not index.is_completed(copy)
            if not lacks_rounds and matching_ids(index.records[copy.file]):
                batch[copy.run_id] = index.read_own_files(copy)
        if len(batch) == packs.SIZE:  # The batch has as many runs as a full pack.
            yield batch
            batch = {}
    if batch:
        yield batch


def _is_same_run(run_row: Mapping[str, Any], config: str) -> bool:
    """Return whether a stored run has the JSON configuration `config` and the current versions."""
    # `fill_added_settings` supplies the settings that a stored run lacks.
    wanted_config = fill_added_settings(json.loads(config))
    # `case` only names the run within its sweep, so it may differ.
    stored_config = {
        **fill_added_settings(json.loads(run_row["config"])),
        "case": wanted_config["case"],
    }
    has_current_versions = run_row["versions"] == versions()
    was_resumed_after_upgrade = OTHER_VERSIONS in str(run_row["warnings"])
    return stored_config == wanted_config and has_current_versions and not was_resumed_after_upgrade
