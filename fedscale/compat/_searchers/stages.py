"""`BatchSearcher`, kept for programs that import the released module `fedscale.sweep.stages`.

Sweeps do not use it. Their grids are the proposers in `sweep/_proposers/grid.py`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from fedscale.compat._searchers.base import SweepSearcher
from fedscale.config import RunConfig


class BatchSearcher(SweepSearcher):
    """A Ray Tune searcher that starts a batch of runs only after the previous batch has ended.

    The choice of the next batch therefore does not depend on which runs finish first. A grid is a
    single batch. Unlike `tune.grid_search`, the searcher creates each trial only when it is needed.
    """

    def __init__(
        self, first: Sequence[RunConfig], following: Callable[[], Sequence[RunConfig]] = tuple
    ) -> None:
        """Create a searcher whose first batch of runs is `first`.

        `following` is called after each batch and returns the next runs, or none to finish.
        """
        super().__init__()
        self.pending = deque(first)
        self.following = following
        self.trials: set[str] = set()
        """IDs of the running trials."""

    def suggest(self, trial_id: str) -> Any:
        """Give Ray Tune the configuration of the next run.

        Return None while the rest of the batch is still running, or FINISHED after the last batch.
        """
        if not self.pending and self.trials:
            return None
        if not self.pending:
            self.pending = deque(self.following())
        if not self.pending:
            return self.FINISHED
        self.trials.add(trial_id)
        return {"runs": [self.pending.popleft()]}

    def on_trial_complete(
        self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False
    ) -> None:
        """Mark a trial as finished, whether it succeeded or failed."""
        self.trials.discard(trial_id)
