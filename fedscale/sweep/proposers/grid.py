"""Propose the runs of a grid, and the further seeds of `--until`."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence

from fedscale.config import RunConfig
from fedscale.sweep.proposers.base import Proposer, Work


class Grid(Proposer):
    """Proposes a list of runs, in order.

    Args:
        runs: The runs.
        rounds_left: Returns the number of rounds that a run has yet to train.
    """

    def __init__(self, runs: Sequence[RunConfig], rounds_left: Callable[[RunConfig], int]) -> None:
        self._rounds_left = rounds_left
        self._num_running = 0
        self._set_runs(runs)

    def _set_runs(self, runs: Sequence[RunConfig]) -> None:
        self._pending = deque(runs)
        self._pending_rounds = sum(map(self._rounds_left, runs))

    def propose(self) -> RunConfig | None:
        """Return the next run of the list."""
        if not self._pending:
            return None
        run = self._pending.popleft()
        self._pending_rounds -= self._rounds_left(run)
        self._num_running += 1
        return run

    def finish(self, run: RunConfig, score: float | None) -> None:
        """Count the run as ended."""
        self._num_running -= 1

    def remaining(self) -> Work:
        """Return the work in the rest of the list."""
        return Work(len(self._pending), self._pending_rounds)


class GrowingGrid(Grid):
    """A grid that calls `more_runs` whenever all of its runs have ended, until it gets none.

    The further runs therefore do not depend on the order in which the earlier ones have ended.
    """

    def __init__(
        self,
        runs: Sequence[RunConfig],
        rounds_left: Callable[[RunConfig], int],
        more_runs: Callable[[], Sequence[RunConfig]],
    ) -> None:
        super().__init__(runs, rounds_left)
        self._more_runs = more_runs
        self._can_grow = True

    def propose(self) -> RunConfig | None:
        """Return the next run of this batch or, once it has ended, the first of the next one."""
        if self._can_grow and not self._pending and not self._num_running:
            self._set_runs(self._more_runs())
            self._can_grow = bool(self._pending)
        return super().propose()
