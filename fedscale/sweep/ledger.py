"""The records of a sweep's runs: made ready before the runs start, packed once they have ended."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from functools import cached_property

from rich.console import Console

from fedscale.config import ConfigError, RunConfig
from fedscale.models.full.custom import Own
from fedscale.records import checkpoint, files, packs, reading, reuse


class Ledger:
    """What the one writer of a sweep does with its records."""

    def __init__(self, results: str, sweep: str, fresh: bool) -> None:
        """Take a sweep's folder.

        Args:
            results: folder or URI of the results.
            sweep: name of the sweep.
            fresh: all runs start over; else unfinished ones go on where they ended.
        """
        self.place, self.fresh = (results, sweep), fresh
        self.lost = False
        """Whether another process writes there now."""
        self.begun: dict[str, int] = {}
        """Runs that go on → their last round until then."""

    @cached_property
    def _before(self) -> set[str]:
        """Runs that had records or a state before this sweep started any."""
        return packs.tidy(*self.place) | checkpoint.saved_runs(*self.place)

    def ready(self, runs: Sequence[RunConfig], done: Collection[str]) -> int:
        """Make runs ready to start; return how many go on where shorter ones ended.

        What unfinished runs left is removed, unless they can go on from it.

        Args:
            runs: runs that are about to start.
            done: complete runs.

        Raises:
            StoreError: something cannot be read, written or removed.
        """
        left = {run.run_id for run in runs} & self._before
        if left and not self.fresh:
            packs.take_out(*self.place, reopen=left & checkpoint.saved_runs(*self.place))
            for name in left:
                if saved := checkpoint.resumable(*self.place, name):
                    self.begun[name] = saved.round
        over = left - self.begun.keys()
        for name in over:
            checkpoint.remove(*self.place, name)
        packs.take_out(*self.place, anew=over)
        new = [run for run in runs if run.run_id not in self.begun and _grows(run)]
        return self._lengthen(new, done) if done and new else 0

    def copy(self, runs: Sequence[RunConfig], labels: Mapping[str, str]) -> set[str]:
        """Take over runs that other sweeps of the folder have; return which.

        Runs that were begun here go on here.

        Args:
            runs: runs that are not complete here.
            labels: run_id → label of the runs that have one.

        Raises:
            StoreError: something cannot be written.
        """
        root, sweep = self.place
        runs = [run for run in runs if run.run_id not in self._before]
        try:
            other_sweeps = [name for name in reading.sweeps(root) if name != sweep] if runs else []
        except files.StoreError:  # a folder that is not ours to read
            return set()
        configs = {run.run_id: run.json_text() for run in runs}
        copied = reuse.copy(root, other_sweeps, sweep, configs, labels) if other_sweeps else {}
        for run_id, source in copied.items():
            checkpoint.copy(root, source, sweep, run_id)
        return {*copied}

    def _lengthen(self, runs: Sequence[RunConfig], done: Collection[str]) -> int:
        """Give runs the rounds of complete ones that differ in their number alone."""
        recorded = reading.load(files.join(*self.place), "runs")["rounds"].dropna()
        lengths = sorted({int(rounds) for rounds in recorded}, reverse=True)
        if not lengths or lengths[-1] >= max(run.rounds for run in runs):
            return 0
        continuable = {*done} & checkpoint.saved_runs(*self.place)
        starts: dict[str, str] = {}
        reached: dict[str, int] = {}
        for run in runs:
            shorter = {_at(run, length): length for length in lengths if 0 < length < run.rounds}
            if start := next((name for name in shorter if name in continuable), ""):
                starts[run.run_id] = start
                reached[run.run_id] = shorter[start] * (run.total_steps // run.rounds)
        texts = {run.run_id: run.json_text() for run in runs if run.run_id in starts}
        branched = reuse.branch(*self.place, starts, texts)
        for run_id in branched:
            checkpoint.branch(*self.place, starts[run_id], run_id)
            self.begun[run_id] = reached[run_id]
        return len(branched)

    def pack(self, console: Console, run_ids: Collection[str] | None = None) -> None:
        """Move the records of ended runs together; see `fedscale.records.packs`."""
        if self.lost:
            return
        try:
            packs.pack(*self.place, run_ids)
        except files.StoreError as error:  # a full disk: they are read where they are
            console.print(f"records of ended runs stay in {packs.LIVE}: {error}")


def _grows(run: RunConfig) -> bool:
    """Whether the first rounds of a run do not depend on how many there are.

    A server that learns at the end does; a part from outside of the package may, but no network.
    """
    if not run.rounds or run.serves or not all(isinstance(part, Own) for part in run.own_parts):
        return False
    return run.total_steps % run.rounds == 0  # no further step after the last round


def _at(run: RunConfig, rounds: int) -> str:
    """Return the name of the same run with another number of rounds; "" where there is none."""
    try:
        return run.replace({"rounds": rounds}).run_id
    except ConfigError:
        return ""
