"""The one rule for deleting checkpoints: the weights from which a stored run has started stay.

A warm start's checkpoint lacks its frozen weights, and finds them by their hash among all copies of
its source run. Those copies may differ, for example by rounding on two machines.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from functools import cache, cached_property

from fedscale.store.checkpoints import checkpoint_files
from fedscale.store.checkpoints.checkpoint_files import CheckpointFiles
from fedscale.store.current import COLUMN, SUPERSEDED, StoredSweep, split_folder
from fedscale.store.history.inputs import WARM_START
from fedscale.store.io import files
from fedscale.store.parquet import reading


def needed_by_warm_starts(root: str, removed: Mapping[str, Collection[str]]) -> dict[str, str]:
    """Return the runs whose weights a kept run needs, directly or not, each with one such run.

    If C started from B and B from A, the result is {B: C, A: B}, even if B is about to be deleted.
    `removed` has the runs that are about to be deleted, by sweep.
    """
    sources: dict[str, set[str]] = {}
    pending = []
    for name in reading.sweeps(root):
        sweep = StoredSweep(files.join(root, name))
        sources_of = cache(sweep.possible_sources)
        for run_id, versions in sweep.dependencies.items():
            for version in versions:
                if version.slot == WARM_START:
                    sources.setdefault(run_id, set()).update(sources_of(version))
        if not sources.keys().isdisjoint(sweep.versions):
            runs = sweep.runs
            saved = checkpoint_files.attempts_by_run(sweep.folder)
            is_kept = (runs[COLUMN] != SUPERSEDED) | runs["run_id"].isin(list(saved))
            pending += sorted(set(runs.loc[is_kept, "run_id"]).difference(removed.get(name, ())))
    needed: dict[str, str] = {}
    for run_id in pending:
        for source_id in sources.pop(run_id, ()):
            needed.setdefault(source_id, run_id)
            pending.append(source_id)
    return needed


class Retention:
    """Deletes the checkpoints of one sweep. It reads the warm starts once, and only if it must."""

    def __init__(self, folder: files.Place) -> None:
        self.folder = folder

    @cached_property
    def _needed(self) -> dict[str, str] | None:
        try:
            return needed_by_warm_starts(split_folder(self.folder)[0], removed={})
        except files.StoreError:  # An unreadable sweep may need any run.
            return None

    def _copies(self, run_id: str) -> list[CheckpointFiles]:
        attempts = checkpoint_files.attempts(*files.locate(self.folder), run_id)
        return [CheckpointFiles(self.folder, run_id, attempt) for attempt in attempts]

    def _dispensable(
        self, candidates: Iterable[CheckpointFiles], kept: Iterable[CheckpointFiles] = ()
    ) -> list[CheckpointFiles]:
        """Return the copies of a run that are unfinished, equal to a kept one, or not needed."""
        remaining = list(kept)
        digest_of: Callable[..., str] = cache(CheckpointFiles.tensor_digest)
        dispensable = []
        for copy in candidates:
            is_unique = copy.is_final() and all(
                digest_of(copy) != digest_of(other) for other in remaining
            )
            if is_unique and (self._needed is None or copy.run_id in self._needed):
                remaining.append(copy)
            else:
                dispensable.append(copy)
        return dispensable

    def duplicates(self, run_id: str, attempt: str) -> list[CheckpointFiles]:
        """Return the checkpoints that `keep_only` deletes."""
        kept = CheckpointFiles(self.folder, run_id, attempt)
        others = [copy for copy in self._copies(run_id) if copy != kept]
        return self._dispensable(others, [kept]) if kept.exists() else []

    def keep_only(self, run_id: str, attempt: str) -> None:
        """Delete a run's unneeded checkpoints but the latest of one attempt, if it has one."""
        kept = CheckpointFiles(self.folder, run_id, attempt)
        if kept.is_final():
            kept.finalize()
        for copy in self.duplicates(run_id, attempt):
            copy.remove()

    def remove(self, run_id: str) -> None:
        """Delete all unneeded checkpoints of a run."""
        copies = self._copies(run_id)
        dispensable = self._dispensable(copies)
        if dispensable == copies:
            checkpoint_files.remove_all(self.folder, run_id)
            return
        for copy in dispensable:
            copy.remove()
