"""Measure and delete stored runs and checkpoints.

Files are deleted in an order that keeps the folder readable and its results right after every
step, so an interrupted command only has to be repeated. Callers delete inside `locked`.
"""

from __future__ import annotations

import _thread
import json
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager

from fedscale.core.keys import RUNS
from fedscale.store import activity
from fedscale.store.checkpoints import checkpoint_files, trained_samples
from fedscale.store.checkpoints.retention import Retention
from fedscale.store.current import COLUMN, SUPERSEDED, StoredSweep
from fedscale.store.history import revisions
from fedscale.store.history.commands import COMMANDS, SOURCE_FOLDER
from fedscale.store.history.versions import USES
from fedscale.store.io import files, lock, logs, safetensors
from fedscale.store.parquet import packs, reading
from fedscale.store.parquet.listing import folder_of, list_results
from fedscale.store.parquet.schemas import update_run_row
from fedscale.store.parquet.tables import read_file, write
from fedscale.store.run_ids import selections_by_run_id
from fedscale.store.searches import selection_updates, trials, tuning
from fedscale.store.searches.trials import VALIDATION


def folder_size(folder: files.Place) -> int:
    """Return the bytes of all files in a sweep's folder."""
    entries = files.list_folder(*files.locate(folder), recursive=True)
    return sum(entry.size or 0 for entry in entries)


def checkpoint_sizes(folder: files.Place) -> Counter[str]:
    """Return the bytes of each run's checkpoint, including its shards."""
    system, path = files.locate(files.join(folder, "_state"))
    sizes = Counter[str]()
    for entry in files.list_folder(system, path, recursive=True):
        if size := entry.size:
            name = entry.path.removeprefix(f"{path}/").partition("/")[0]
            sizes[checkpoint_files.owner(name)[0]] += size
    return sizes


def possibly_active(sweep: StoredSweep) -> set[str]:
    """Return the runs that may be training without a lock: single runs that have not ended."""
    if sweep.name != RUNS:
        return set()
    index = reading.read_index(sweep.folder)
    packed = {copy.run_id: copy.attempt for copy in index.chosen.values() if copy.pack}
    # A merge may bring back the files of an attempt that has since been packed or replaced.
    return {
        file.run_id
        for file in filter(packs.is_live, index.listing.run_files["runs"])
        if file.run_id not in packed or file.attempt > packed[file.run_id]
    }


def resumable(sweep: StoredSweep) -> set[str]:
    """Return the runs that may be training, or that their sweep would resume."""
    runs = sweep.runs
    is_unfinished = runs["status"].isin(["running", "failed", "stopped"])
    is_unfinished &= runs[COLUMN] != SUPERSEDED
    is_unfinished &= ~runs["run_id"].isin(list(sweep.invalidated))
    return possibly_active(sweep).union(runs.loc[is_unfinished, "run_id"])


def losing_checkpoints(sweep: StoredSweep) -> set[str]:
    """Return the runs of losing trials that still have a checkpoint, unless a grid has them."""
    runs = sweep.runs
    ended = set(runs.loc[runs["status"] != "running", "run_id"])
    losers = {run_id for run_id, trial in sweep.trials.items() if trial.has_lost}
    commands = COMMANDS.read(sweep.folder) if losers else []
    in_grids = {run_id for command in commands if command.is_grid for run_id in command.run_ids}
    saved = checkpoint_sizes(sweep.folder).keys()
    # That an invalidated trial has lost may itself be wrong.
    unneeded = (losers & ended) - in_grids - _selected_trials(sweep) - sweep.invalidated.keys()
    return (unneeded & saved) - possibly_active(sweep)


def duplicate_checkpoints(sweep: StoredSweep) -> list[str]:
    """Return the runs of which `remove_leftovers` deletes a checkpoint that does not count."""
    if possibly_active(sweep):
        return []
    retention = Retention(sweep.folder)
    chosen = sweep._stored.run_index.chosen
    run_ids = []
    for run_id, attempts in checkpoint_files.attempts_by_run(sweep.folder).items():
        if len(attempts) > 1 and run_id in chosen:
            duplicates = retention.duplicates(run_id, chosen[run_id].attempt)
            if any(copy.attempt in attempts for copy in duplicates):
                run_ids.append(run_id)
    return sorted(run_ids)


def _selected_trials(sweep: StoredSweep) -> set[str]:
    """Return the validation runs of tuning's winners, which a race chooses on further seeds."""
    selections = []
    # Either folder may have been renamed, so the winners of all sweeps count.
    for name in reading.sweeps(sweep.root) if trials.has_searches(sweep.folder) else ():
        selections += tuning.read(files.join(sweep.root, name))
    selected = set()
    for selection in selections:
        for run_id in sweep.trials.keys() & selection.trial_runs:
            if sweep.trials[run_id].number - 1 == selection.trial:
                selected.add(run_id)
    return selected


@contextmanager
def locked(root: str, names: Collection[str]) -> Iterator[None]:
    """Keep sweeps from running during a `with` block; raise SweepLockedError if one is."""
    # A tuned sweep also reads its trials while it holds only the lock of its own folder.
    owners = {name.removesuffix(VALIDATION) for name in names}
    owners = {name for name in owners if files.list_folder(*folder_of(root, name))}
    with ExitStack() as stack:
        for name in sorted({*names, *owners}):
            stack.enter_context(lock.hold_lock(files.join(root, name), _thread.interrupt_main))
            checkpoint_files.restore_markers(files.join(root, name))  # Deleting needs them.
            activity.record_loss(files.join(root, name))
        yield


def is_running(sweep: StoredSweep) -> bool:
    """Return whether a command is writing to the sweep, or to the sweep whose trials it holds."""
    names = {sweep.name, sweep.name.removesuffix(VALIDATION)}
    return any(lock.is_locked(files.join(sweep.root, name)) for name in names)


def remove_results(sweep: StoredSweep, run_ids: set[str]) -> None:
    """Delete the logs and result rows of runs, and the records that only they needed."""
    for run_id in run_ids & logs.logged_runs(sweep.folder):
        files.remove(sweep.folder, logs.name(run_id))
    _drop_selections(sweep, run_ids)
    _remove_unpacked(sweep.folder, run_ids)
    packs.remove_or_unpack(sweep.root, sweep.name, delete=run_ids)
    if not reading.is_sweep(sweep.folder):  # Its code must no longer make other sweeps stale.
        for name in (USES.subfolder, COMMANDS.subfolder, SOURCE_FOLDER):
            files.remove_folder(*files.locate(files.join(sweep.folder, name)))
        revisions.remove(sweep.folder, tuning.NAME)
        files.remove(sweep.folder, activity.NAME)


def _drop_selections(sweep: StoredSweep, run_ids: set[str]) -> None:
    """Forget the winners whose last runs are removed, and restore those that they superseded."""
    selections = tuning.read(sweep.folder)
    kept = []
    for selection in selections:
        stored = selections_by_run_id([selection], sweep.runs).keys() & sweep.versions.keys()
        if not stored or stored - run_ids:
            kept.append(selection)
    if len(kept) == len(selections):
        return
    runs = sweep.runs
    superseded = runs[(runs[COLUMN] == SUPERSEDED) & ~runs["run_id"].isin(run_ids)]
    kept += selection_updates.former_winners(sweep.folder, kept, superseded)
    if kept:  # Without any, former winners would count again.
        tuning.write(sweep.folder, kept)


def _remove_unpacked(folder: files.Place, run_ids: set[str]) -> None:
    """Delete per-run files such that no run counts as completed while it lacks some rounds."""
    listing = list_results(*files.locate(folder))
    system = listing.system
    for file in listing.run_files["runs"]:
        if file.run_id in run_ids:
            (row,) = read_file(system, "runs", file).to_pylist()
            marked = update_run_row(row, status="failed", reason="its removal was interrupted")
            write(system, file.path, marked)
    # The order ends with `runs`, because rows of an unknown run make the folder unreadable.
    run_files = [file for table in packs.ORDER for file in listing.run_files[table]]
    paths = [file.path for file in run_files if file.run_id in run_ids]
    for path in paths:
        files.delete_path(system, path)
    for run_folder in {path.rpartition("/")[0] for path in paths}:
        files.remove_folder(system, run_folder)


def remove_leftovers(sweep: StoredSweep) -> None:
    """Delete the rows that an interrupted removal has left, and unused records of samples."""
    if possibly_active(sweep):
        return
    packs.clean_up(sweep.root, sweep.name)
    trained_samples.remove_unused(sweep.folder, _checkpoint_histories(sweep))


def _checkpoint_histories(sweep: StoredSweep) -> Iterator[dict[str, object]]:
    for name in checkpoint_files.main_files(*files.locate(sweep.folder)):
        if checkpoint_files.owner(name)[0] in sweep.versions:
            path = files.join(sweep.folder, checkpoint_files.FOLDER, name)
            yield json.loads(safetensors.metadata_texts(path).get("past", "{}"))
