"""Decide which saved runs of a sweep can be reused or resumed, and tidy up their result files.

A running run writes small Parquet files of its own. Those of finished runs are combined into packs,
which hold many runs each, so a packed run must be unpacked before it can resume. A run ID is a hash
of the settings and the seed, so runs with the same ID in two sweeps are identical.

A sweep calls `Ledger.copy` to take completed runs from other sweeps, `Ledger.ready` before it
starts runs, and `Ledger.pack` after runs have finished.

A completed run that starts again stays stored until its replacement has finished.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import TYPE_CHECKING

from rich.console import Console

from fedscale.config import ConfigError, RunConfig
from fedscale.store import reuse
from fedscale.store.checkpoints import checkpoint
from fedscale.store.checkpoints.retention import Retention
from fedscale.store.copying import copy_checkpoints, copy_stopped, matching_runs, stored_run_ids
from fedscale.store.io import files, logs
from fedscale.store.migrations import invalidated
from fedscale.store.parquet import damage, packs, reading, replacements
from fedscale.store.parquet.listing import folder_of, list_results
from fedscale.sweep.execution.continuation import why_custom_code_restarts, why_restart
from fedscale.sweep.migrations import set_aside
from fedscale.sweep.output.counting import counted
from fedscale.sweep.planning import replaced_images

if TYPE_CHECKING:
    import pandas as pd


class Ledger:
    """Prepares a sweep's saved results and checkpoints for runs that start, resume or restart.

    The caller must hold the lock on the sweep's results folder.
    """

    def __init__(self, results: str, sweep: str, fresh: bool, fresh_since: str = "") -> None:
        """Manage the results and checkpoints in the folder `<results>/<sweep>`.

        Args:
            results: Results folder or URI.
            sweep: Name of the sweep.
            fresh: Restart all runs instead of resuming unfinished ones.
            fresh_since: Restart the runs that began before this time, and copy none.
        """
        self.place = (results, sweep)
        """The first two arguments of most functions that read or write results."""
        self._folder = files.join(results, sweep)
        self._retention = Retention(self._folder)
        self.fresh = fresh
        self._fresh_since = fresh_since
        """The time at which an earlier attempt of this Slurm job applied `--fresh`, or "".

        A requeued job repeats its command, but must keep the runs that have begun since then.
        """
        self.lost = False
        """Whether another process has taken over the folder's lock."""
        self.begun: dict[str, int] = {}
        """Last committed round of each resumed run, by run ID."""
        self.restarts = Counter[str]()
        """The number of runs that cannot continue a shorter completed run, by reason."""
        self.outdated_attempts: dict[str, str] = {}
        """The last outdated attempt of each prepared run that replaces a completed one."""
        self._notes: list[str] = []
        self._has_checked_files = False
        self._invalidated_by_sweep: dict[str, set[str]] = {}
        self._replaced_by_sweep: dict[str, set[str]] = {}
        self._packer: packs.Packer | None = None
        """Appends runs to the packs and remembers their contents, to avoid reading them again.

        It is discarded whenever the packs change in another way.
        """

    def _completed(self) -> frozenset[str]:
        """Return the IDs of the sweep's completed runs, which its plan need not run again."""
        unusable_ids = self._outdated_ids | self.invalidated.keys() | self.awaiting_replacement()
        return reading.completed_run_ids(*self.place) - unusable_ids

    def awaiting_replacement(self) -> set[str]:
        """Return the IDs of the completed runs whose replacement by `--fresh` has not finished."""
        outdated_ids = replacements.read(*folder_of(*self.place)).keys()
        if not outdated_ids:
            return set()
        return set(filter(reading.read_index(self._folder).awaits_replacement, outdated_ids))

    def with_replacements(self, runs: pd.DataFrame) -> pd.DataFrame:
        """Return the table `runs` with the unfinished replacements instead of the outdated runs."""
        try:
            outdated_ids = self.awaiting_replacement() & set(runs["run_id"])
            if not outdated_ids:
                return runs
            with replacements.shown():
                latest = reading.load(self._folder, "runs", {"run_id": runs["run_id"]})
        except files.StoreError:  # The summary reports unreadable results.
            return runs
        is_not_started = latest["run_id"].isin(outdated_ids) & (latest["status"] == "completed")
        return latest[~is_not_started]

    def set_aside_damaged(self, console: Console) -> None:
        """Make the runs with a damaged file of their own start again, and say so."""
        if self._has_checked_files:
            return
        self._has_checked_files = True
        for run_id, path in damage.set_aside_damaged(self._folder).items():
            self._note_damage(run_id, path)
        self.print_notes(console)

    def _note_damage(self, run_id: str, path: str) -> None:
        self._notes.append(f"{run_id} starts again, because {path} is damaged")

    def print_notes(self, console: Console) -> None:
        """Print why runs start again, unless that has been printed."""
        while self._notes:
            console.print(self._notes.pop(0), highlight=False, markup=False)

    @cached_property
    def invalidated(self) -> dict[str, str]:
        """Why each stored run that a correction or replaced images affect must start over."""
        return {} if self.fresh else _invalidated_in(self._folder)

    def invalidated_elsewhere(self, sweep: str) -> set[str]:
        """Return the IDs of the invalidated runs of another sweep in the results folder."""
        if sweep not in self._invalidated_by_sweep:
            folder = files.join(self.place[0], sweep)
            self._invalidated_by_sweep[sweep] = set()
            with suppress(files.StoreError):  # Nothing can be copied from it either.
                self._invalidated_by_sweep[sweep] = set(_invalidated_in(folder))
        return self._invalidated_by_sweep[sweep]

    def causes(self, run_ids: Iterable[str]) -> dict[str, str]:
        """Return the entries of `invalidated` for some runs."""
        if not self.invalidated:  # The IDs may take long to compute.
            return {}
        return {run_id: self.invalidated[run_id] for run_id in self.invalidated.keys() & run_ids}

    def set_aside(self, run_ids: Iterable[str]) -> None:
        """Move the invalidated ones of these runs out of the sweep, so that they count as new."""
        moved_ids = set(self.causes(run_ids))
        if not moved_ids:
            return
        existing_ids = self._existing_ids
        set_aside.copy_runs(*self.place, moved_ids)
        self._packer = None
        self._delete(moved_ids)
        existing_ids -= moved_ids
        for run_id in moved_ids:
            del self.invalidated[run_id]

    @cached_property
    def _outdated_ids(self) -> set[str]:
        """IDs of the stored runs that began before `_fresh_since`, and so must start over."""
        if not self._fresh_since or not reading.is_sweep(self._folder):
            return set()
        runs = reading.load(self._folder, "runs")
        is_outdated = runs["start"].fillna("") < self._fresh_since
        return set(runs.loc[is_outdated, "run_id"])

    def copy(
        self, runs: Sequence[RunConfig], labels: Mapping[str, str], replace: bool = False
    ) -> set[str]:
        """Copy identical completed runs from other sweeps in the results folder; return their IDs.

        Args:
            runs: The runs that this sweep has not completed.
            labels: Display names of baseline runs, by run ID.
            replace: Also copy runs that this sweep has started, instead of resuming them.

        Raises:
            StoreError: A file cannot be written.
        """
        root, sweep = self.place
        if self.invalidated:
            self.set_aside(self._copyable(runs))
        source_sweeps, json_by_id = self._find_elsewhere(runs, with_started=replace)
        if not json_by_id:
            return set()
        # `reuse.copy` copies the results, and returns the source sweep of each copied run.
        copied = reuse.copy(root, source_sweeps, sweep, json_by_id, labels)
        for run_id, source in counted(copied.items(), "copying", "checkpoints"):
            checkpoint.copy(root, source, sweep, run_id)
        return set(copied)

    def _copyable(self, runs: Sequence[RunConfig]) -> set[str]:
        """Return the IDs that `copy` would return for `runs`, without writing anything."""
        root, sweep = self.place
        started_ids = stored_run_ids(root, sweep) - self.invalidated.keys()
        new_runs = [run for run in runs if run.run_id not in started_ids]
        sources, json_by_id = self._find_elsewhere(new_runs, with_started=True)
        copyable: set[str] = set()
        for source in sources:
            wanted_ids = json_by_id.keys() - copyable
            for batch in matching_runs(root, source, json_by_id, wanted_ids, {"completed"}):
                copyable.update(batch)
        return copyable

    def _copy_incomplete(
        self, runs: Sequence[RunConfig], labels: Mapping[str, str], ended: Collection[str] = ()
    ) -> int:
        """Copy runs that other sweeps have started but not completed; return their number.

        By default, the runs that have a checkpoint are copied with it, so that they can resume.
        If `ended` lists statuses, such as "diverged", only the runs that ended with one of them
        are copied, and they keep that status. `runs` and `labels` are as in `copy`.
        """
        root, sweep = self.place
        source_sweeps, json_by_id = self._find_elsewhere(runs)
        if ended:
            copied = copy_stopped(root, source_sweeps, sweep, json_by_id, labels, ended)
        else:
            copied = copy_checkpoints(root, source_sweeps, sweep, json_by_id, labels)
        self._existing_ids.update(copied)  # `ready` then treats them as stored runs.
        return len(copied)

    def _find_elsewhere(
        self, runs: Sequence[RunConfig], with_started: bool = False
    ) -> tuple[list[str], dict[str, str]]:
        """Return the other sweeps that hold any of `runs`, and those runs' JSON settings by ID.

        The runs that this sweep has already started are left out, unless `with_started` is true.
        """
        wanted = {
            run.run_id: run for run in runs if with_started or run.run_id not in self._existing_ids
        }
        if not wanted:  # The other sweeps need not be listed.
            return [], {}
        found = {sweep: run_ids & wanted.keys() for sweep, run_ids in self._other_sweeps.items()}
        found_ids = set[str]().union(*found.values())
        if found_ids:
            found_ids -= replacements.read(*folder_of(*self.place)).keys()
        for sweep, run_ids in found.items():
            if run_ids:
                found_ids -= self._replaced_elsewhere(sweep)
        json_by_id = {
            run_id: wanted[run_id].json_text()
            for run_id in counted(found_ids, "searching other sweeps")
        }
        source_sweeps = [sweep for sweep, run_ids in found.items() if run_ids]
        return source_sweeps, json_by_id

    def _replaced_elsewhere(self, sweep: str) -> set[str]:
        """Return the IDs of another sweep's runs that `--fresh` or other images have outdated."""
        if sweep not in self._replaced_by_sweep:
            self._replaced_by_sweep[sweep] = set()
            with suppress(files.StoreError):  # Nothing can be copied from it either.
                folder = files.join(self.place[0], sweep)
                self._replaced_by_sweep[sweep] = {
                    *replaced_images.in_folder(folder),
                    *_outdated_by_fresh(folder),
                }
        return self._replaced_by_sweep[sweep]

    @cached_property
    def _other_sweeps(self) -> dict[str, set[str]]:
        """The IDs of the runs in each sweep from which this one may copy."""
        if self._fresh_since:
            return {}
        root, sweep = self.place
        try:
            names = reading.sweeps(root)
        except files.StoreError:  # no permission to list the results folder
            return {}
        return {name: stored_run_ids(root, name) for name in names if name != sweep}

    def ready(self, runs: Sequence[RunConfig], done: Collection[str]) -> int:
        """Find the checkpoints from which `runs` can resume, and delete unusable partial results.

        A new run can also continue from a completed run that had the same settings but fewer
        rounds. Return the number of runs that do so.

        Args:
            runs: The runs that are about to start.
            done: IDs of completed runs.

        Raises:
            StoreError: A file cannot be read, written or removed.
        """
        self.set_aside(run.run_id for run in runs)
        stored_ids = {run.run_id for run in runs} & self._existing_ids
        if self.fresh:
            self._forbid_copies({run.run_id for run in runs} - stored_ids)
        if stored_ids:
            self._packer = None  # The steps below may change the packs.
            self._prepare_replacements(stored_ids)
        # The other stored runs resume if they have a usable checkpoint, and are deleted otherwise.
        stored_ids -= self.outdated_attempts.keys()
        if stored_ids and not self.fresh:
            self._prepare_to_resume(stored_ids - _outdated_by_fresh(self._folder))
        self._delete(stored_ids - self.begun.keys())

        # The runs that would start from round 1 may instead continue a shorter run in `done`.
        new_runs = [run for run in runs if run.run_id not in self.begun and run.rounds]
        new_runs = [run for run in new_runs if run.run_id not in self.outdated_attempts]
        if not (done and new_runs):
            return 0
        return self._extend_shorter_runs(new_runs, done)

    @cached_property
    def _existing_ids(self) -> set[str]:
        """IDs of runs that had results or a checkpoint before this command started any run."""
        # `clean_up` deletes incomplete writes, and returns the IDs of the runs that have results.
        return packs.clean_up(*self.place) | checkpoint.saved_runs(*self.place)

    def _prepare_replacements(self, run_ids: set[str]) -> None:
        """Mark the completed runs that start again as outdated, and resume earlier replacements."""
        index = reading.read_index(self._folder)
        begun_ids = set() if self.fresh else set(filter(index.awaits_replacement, run_ids))
        for run_id in begun_ids:
            self.outdated_attempts[run_id] = index.outdated_attempts[run_id]
            self._look_for_checkpoint(run_id)

        restarted_ids = run_ids if self.fresh else (run_ids & self._outdated_ids) - begun_ids
        last_attempts = {
            run_id: max(copy.attempt for copy in index.copies[run_id])
            for run_id in restarted_ids & index.chosen.keys()
            if index.is_completed(index.chosen[run_id])
        }
        if last_attempts:
            replacements.record(self._folder, last_attempts)
            self.outdated_attempts.update(last_attempts)

    def _forbid_copies(self, run_ids: set[str]) -> None:
        """Keep a resumed command from copying other sweeps' runs, which precede `--fresh`."""
        found_ids = set[str]().union(*(run_ids & each for each in self._other_sweeps.values()))
        if found_ids:
            replacements.record(self._folder, dict.fromkeys(found_ids, ""))

    def outdate(self, run_ids: Collection[str]) -> None:
        """Keep stored runs from being reused, resumed or extended, without deleting anything."""
        if not run_ids:
            return
        copies = reading.read_index(self._folder).copies
        last_attempts = {
            run_id: max(copy.attempt for copy in copies[run_id])
            for run_id in copies.keys() & run_ids
        }
        replacements.record(self._folder, last_attempts)

    def retire_unrequested(self, requested_ids: Collection[str]) -> None:
        """Take the outdated runs out of the tables, unless the finished command asked for them."""
        unrequested_ids = _outdated_by_fresh(self._folder).difference(requested_ids)
        if not unrequested_ids:
            return
        index = reading.read_index(self._folder)
        if run_ids := unrequested_ids - index.retired:
            attempts = {run_id: index.outdated_attempts[run_id] for run_id in run_ids}
            replacements.record(self._folder, attempts, retires=True)

    def remove_unrepeated(self, repeated_ids: Collection[str]) -> None:
        """Delete the outdated runs of a replaced search that the new search has not repeated."""
        self._packer = None
        self._delete(self.outdated_attempts.keys() - set(repeated_ids))

    def _prepare_to_resume(self, run_ids: set[str]) -> None:
        """Unpack the runs that have a checkpoint, and add those that can resume to `begun`."""
        checkpointed = run_ids & checkpoint.saved_runs(*self.place)
        packs.remove_or_unpack(*self.place, reopen=checkpointed)
        # `counted` yields the items of a collection, and prints the progress if that is slow.
        for run_id in counted(run_ids - self._outdated_ids, "reading checkpoints"):
            self._look_for_checkpoint(run_id)

    def _look_for_checkpoint(self, run_id: str) -> None:
        after = self.outdated_attempts.get(run_id)
        try:
            if saved := checkpoint.resumable(*self.place, run_id, after):
                self.begun[run_id] = saved.round
        except checkpoint.DamagedCheckpointError as error:
            self._note_damage(run_id, error.path)

    def _delete(self, run_ids: set[str]) -> None:
        """Delete the checkpoints, logs and results of runs that start over."""
        for run_id in counted(run_ids, "removing earlier results"):
            self._retention.remove(run_id)
            files.remove(self._folder, logs.name(run_id))
        packs.remove_or_unpack(*self.place, delete=run_ids)

    def _extend_shorter_runs(self, runs: Sequence[RunConfig], done: Collection[str]) -> int:
        """Let new runs resume from the checkpoints of shorter, otherwise identical runs.

        For example, a 100-round run continues from a completed 50-round run. Return the number of
        runs that are continued in this way.
        """
        round_counts = self._stored_round_counts
        if not round_counts or min(round_counts) >= max(run.rounds for run in runs):
            return 0
        shorter_ids: dict[str, str] = {}  # new run's ID → ID of the run that it continues
        resume_rounds: dict[str, int] = {}  # new run's ID → last round of the shorter run
        for run in counted(runs, "looking for shorter runs"):
            rounds_by_id = self._shorter_runs(run, done)
            if longest_id := self._choose_shorter_run(run, rounds_by_id):
                # In some protocols, `rounds` counts cycles of several communication rounds.
                steps_per_round = run.total_steps // run.rounds
                shorter_ids[run.run_id] = longest_id
                resume_rounds[run.run_id] = rounds_by_id[longest_id] * steps_per_round
        if not shorter_ids:
            return 0

        json_by_id = {run.run_id: run.json_text() for run in runs if run.run_id in shorter_ids}
        # Each `branch` function copies the shorter run's results or checkpoint to the new run's ID.
        branched = reuse.branch(*self.place, shorter_ids, json_by_id)
        for run_id in branched:
            checkpoint.branch(*self.place, shorter_ids[run_id], run_id)
            self.begun[run_id] = resume_rounds[run_id]
        return len(branched)

    def _choose_shorter_run(self, run: RunConfig, rounds_by_id: Mapping[str, int]) -> str:
        """Return the first of these runs that `run` can continue, or note why there is none."""
        obstacles = []
        for run_id, num_rounds in rounds_by_id.items():
            obstacle = why_restart(run, num_rounds) or self._why_checkpoint_is_unusable(run, run_id)
            if not obstacle:
                return run_id
            obstacles.append(obstacle)
        self.restarts.update(obstacles[:1])
        return ""

    def _why_checkpoint_is_unusable(self, run: RunConfig, shorter_id: str) -> str:
        try:
            saved = checkpoint.read_intact(self._folder, shorter_id)
        except checkpoint.DamagedCheckpointError as error:
            return f"{error.path} is damaged"
        if saved is None:
            return f"the checkpoint of {shorter_id} is missing"
        return why_custom_code_restarts(run, saved)

    def _shorter_runs(self, run: RunConfig, done: Collection[str]) -> dict[str, int]:
        """Find the completed runs with a checkpoint that equal `run` but have fewer rounds.

        Return their numbers of rounds by run ID, with the longest run first.
        """
        rounds_by_id = {}
        for num_rounds in self._stored_round_counts:
            if 0 < num_rounds < run.rounds:
                run_id = _run_id_with_rounds(run, num_rounds)
                if run_id in done and run_id in self._checkpointed_ids:
                    rounds_by_id[run_id] = num_rounds
        return rounds_by_id

    @cached_property
    def _stored_round_counts(self) -> list[int]:
        """The numbers of rounds of the runs that earlier commands stored, in descending order."""
        recorded = reading.load(self._folder, "runs")["rounds"].dropna()
        return sorted({int(rounds) for rounds in recorded}, reverse=True)

    @cached_property
    def _checkpointed_ids(self) -> set[str]:
        """IDs of the runs that had a checkpoint when a shorter run was first looked for."""
        return checkpoint.saved_runs(*self.place)

    def pack(self, console: Console, run_ids: Collection[str] | None = None) -> None:
        """Combine the many small Parquet files of finished runs into a few larger files.

        This covers the whole sweep, or only `run_ids` if they are given.
        """
        if self.lost:
            return
        # After an error, or after packing the whole sweep, the packer's knowledge of the packs is
        # out of date. It is therefore taken out here, and put back only if `add_live` succeeds.
        packer = self._packer
        self._packer = None
        try:
            if run_ids is None:
                packs.pack(*self.place)
            else:
                packer = packer or packs.Packer(
                    list_results(*folder_of(*self.place)), _place=self._folder
                )
                packer.add_live(run_ids)  # It packs those of the runs that have finished.
                self._packer = packer
        except files.StoreError as error:  # for example, a full disk; the files remain readable
            console.print(f"results could not be compacted and remain in {packs.LIVE}: {error}")


def _outdated_by_fresh(folder: str) -> set[str]:
    """Return the stored runs, with any status, that `--fresh` has outdated and not replaced."""
    if not replacements.read(*files.locate(folder)) or not reading.is_sweep(folder):
        return set()
    return reading.read_index(folder).outdated


def _invalidated_in(folder: str) -> dict[str, str]:
    if not reading.is_sweep(folder):
        return {}

    def read() -> dict[str, str]:
        index, runs = reading.open_runs(folder)
        return replaced_images.find(runs) | invalidated.find(folder, index, runs)

    return reading.retry_read(read)


def _run_id_with_rounds(run: RunConfig, rounds: int) -> str:
    """Return the ID that `run` would have with another number of rounds; "" if that is invalid."""
    try:
        return run.replace({"rounds": rounds}).run_id
    except ConfigError:
        return ""
