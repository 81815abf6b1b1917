"""`fedscale runs clean` and `remove`: show what will be deleted, ask, and then delete it."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress

from rich.filesize import decimal

from fedscale.cli.runs import listing, selecting
from fedscale.config import ConfigError
from fedscale.store import housekeeping
from fedscale.store.checkpoints import checkpoint_files, retention
from fedscale.store.current import StoredSweep
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.searches.trials import VALIDATION
from fedscale.sweep.output.counting import counted

_OTHER_FOLDERS = (
    "note: this command cannot see other results folders; a head-only or LoRA model there that "
    "started from one of these checkpoints will not load without it"
)


def clean(folder: str, *, yes: bool, dry_run: bool) -> None:
    """Delete the checkpoints of losing trials, and list those of superseded runs.

    That a run is superseded is an inference, which can be wrong. Only a selector acts on it.
    """
    sweeps = selecting.open_sweeps(folder)
    trials = files.join(sweeps[0].root, sweeps[0].name + VALIDATION)
    if len(sweeps) == 1 and reading.is_sweep(trials):
        sweeps.append(StoredSweep(trials))
    idle = [sweep for sweep in sweeps if not housekeeping.is_running(sweep)]
    running = ", ".join(sweep.name for sweep in sweeps if sweep not in idle)
    if not idle:
        raise ConfigError(f"{running}: a sweep is running there; wait until it has ended")
    if running:
        print(f"skipped, because a sweep is running there: {running}")
    with _reopened(idle, dry_run) as reopened:
        chosen = _without_sources(
            {sweep: housekeeping.losing_checkpoints(sweep) for sweep in reopened}
        )
        for sweep in reopened:
            _list_superseded(sweep)
            for run_id in housekeeping.duplicate_checkpoints(sweep):
                listing.echo(f"{run_id} has a duplicate checkpoint, which cleaning deletes")
        if not chosen:
            print("no losing trial has a checkpoint to delete")
        elif _is_confirmed(chosen, "the checkpoints", yes=yes, dry_run=dry_run):
            _remove_checkpoints(chosen)
        else:
            return
        if not dry_run:
            for sweep in reopened:
                housekeeping.remove_leftovers(sweep)


def _list_superseded(sweep: StoredSweep) -> None:
    saved = housekeeping.checkpoint_sizes(sweep.folder).keys()
    kept = (sweep.superseded & saved) - housekeeping.losing_checkpoints(sweep)
    if not kept:
        return
    size = listing.print_runs({sweep: sweep.runs[sweep.runs["run_id"].isin(kept)]})
    folder = shlex.quote(files.display_path(sweep.folder))
    listing.echo(
        f"kept the models of {len(kept)} superseded {'run' if len(kept) == 1 else 'runs'} "
        f"({decimal(size)}); to delete them, run `fedscale runs clean {folder} "
        "version_status=superseded`"
    )


def clean_selected(folder: str, selectors: Sequence[str], *, yes: bool, dry_run: bool) -> None:
    """Delete the checkpoints of the selected runs, and keep their results."""
    affected = selecting.require(selecting.open_sweeps(folder), selectors)
    with _reopened(list(affected), dry_run) as reopened:
        candidates = {}
        for sweep, runs in selecting.require(reopened, selectors).items():
            saved = housekeeping.checkpoint_sizes(sweep.folder).keys() & set(runs["run_id"])
            unfinished = saved & housekeeping.resumable(sweep)
            for run_id in sorted(unfinished):
                listing.echo(f"kept {run_id}, because it has not completed and resumes from there")
            candidates[sweep] = saved - unfinished
        chosen = _without_sources(candidates)
        if not chosen:
            print("no selected run has a checkpoint to delete")
        elif _is_confirmed(chosen, "the checkpoints", yes=yes, dry_run=dry_run):
            _remove_checkpoints(chosen)
            for sweep in chosen:
                housekeeping.remove_leftovers(sweep)


def _without_sources(unneeded: Mapping[StoredSweep, set[str]]) -> selecting.Chosen:
    """Return those of the runs that no warm start needs."""
    if not any(unneeded.values()):
        return {}
    root = next(iter(unneeded)).root
    removed = {sweep.name: run_ids & sweep.superseded for sweep, run_ids in unneeded.items()}
    needed = retention.needed_by_warm_starts(root, removed)
    chosen = {}
    for sweep, candidates in unneeded.items():
        sources = candidates & needed.keys()
        for run_id in sorted(sources):
            listing.echo(f"kept {run_id}, because {needed[run_id]} started from it")
        if run_ids := candidates - sources:
            runs = selecting.table_of(sweep)
            chosen[sweep] = runs[runs["run_id"].isin(run_ids)]
    return chosen


def remove(folder: str, selectors: Sequence[str], *, yes: bool, dry_run: bool) -> None:
    """Delete the selected runs."""
    affected = selecting.require(selecting.open_sweeps(folder), selectors)
    with _reopened(list(affected), dry_run) as reopened:
        chosen = selecting.require(reopened, selectors)
        for sweep, runs in chosen.items():
            active = housekeeping.possibly_active(sweep).intersection(runs["run_id"])
            if unnamed := active.difference(selectors):
                raise ConfigError(
                    f"{min(unnamed)}: this single run has not ended and may still be training; "
                    "if it was interrupted, remove it by its ID"
                )
        _warn_of_warm_starts(chosen)
        if not _is_confirmed(chosen, "the results and checkpoints", yes=yes, dry_run=dry_run):
            return
        _remove_checkpoints(chosen)
        for sweep, runs in chosen.items():
            housekeeping.remove_results(sweep, set(runs["run_id"]))
            housekeeping.remove_leftovers(sweep)


def _warn_of_warm_starts(chosen: selecting.Chosen) -> None:
    removed = {sweep.name: set(runs["run_id"]) for sweep, runs in chosen.items()}
    needed = {}
    with suppress(files.StoreError):  # Damage in another sweep must not prevent a removal.
        needed = retention.needed_by_warm_starts(next(iter(chosen)).root, removed)
    for run_id in sorted(set[str]().union(*removed.values()) & needed.keys()):
        dependent = needed[run_id]
        listing.echo(f"warning: {dependent} started from {run_id}, and may not load without it")


@contextmanager
def _reopened(sweeps: Sequence[StoredSweep], dry_run: bool) -> Iterator[Sequence[StoredSweep]]:
    """Lock the sweeps and read them again, so that the user confirms exactly what is deleted."""
    if dry_run:
        yield sweeps
        return
    with housekeeping.locked(sweeps[0].root, [sweep.name for sweep in sweeps]):
        yield [StoredSweep(sweep.folder) for sweep in sweeps]


def _is_confirmed(chosen: selecting.Chosen, what: str, *, yes: bool, dry_run: bool) -> bool:
    size = decimal(listing.print_runs(chosen))
    count = sum(map(len, chosen.values()))
    summary = f"{what} of {count} {'run' if count == 1 else 'runs'} ({size})"
    if any(runs["status"].eq("completed").any() for runs in chosen.values()):
        print(_OTHER_FOLDERS)
    if dry_run:
        print(f"would delete {summary}")
        return False
    if not yes:
        print(f"Delete {summary}? [y/N] ", end="", flush=True)
        answer = sys.stdin.readline() if sys.stdin else ""
        if not answer:
            print()
            raise ConfigError("nothing was deleted, because there was no answer; add --yes")
        if answer.strip().lower() not in ("y", "yes"):
            print("nothing was deleted")
            return False
    print(f"deleting {summary}", flush=True)
    return True


def _remove_checkpoints(chosen: selecting.Chosen) -> None:
    for sweep, runs in chosen.items():
        # Only names from the folder's listing become paths, and never an ID from a table.
        stored = housekeeping.checkpoint_sizes(sweep.folder).keys() & set(runs["run_id"])
        for run_id in counted(stored, "deleting", "checkpoints"):
            checkpoint_files.remove_all(sweep.folder, run_id)
