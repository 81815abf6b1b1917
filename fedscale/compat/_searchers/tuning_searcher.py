"""`TuningSearcher`, kept for programs that import the released `fedscale.sweep.tuning_searcher`.

Sweeps do not use it. The trials of `--tune` come from the proposers in `sweep._proposers.trials`.

A `Search` tunes one method in one setting. Its `study` wraps an Optuna study, which suggests the
hyperparameters of its trials. Ray Tune identifies a trial by a string ID, whereas a study numbers
its own trials from 0.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from typing import Any

from fedscale.compat._searchers.base import SweepSearcher
from fedscale.config import RunConfig
from fedscale.sweep.tuning_plan import Search


class TuningSearcher(SweepSearcher):
    """A Ray Tune searcher that runs several independent Optuna searches side by side.

    The initial random trials of a search run in parallel. Each later trial (with pruning, every
    trial) waits for all earlier trials of its search, so results do not depend on timing.
    """

    def __init__(
        self,
        searches: Sequence[Search],
        mode: str,
        prepare: Callable[[Search, int], list[RunConfig]],
    ) -> None:
        """Create one Ray Tune searcher that draws trials from all of `searches`.

        `prepare(search, trial_index)` is called before each trial and returns its runs. A trial
        without runs has invalid hyperparameters and counts as failed.
        """
        super().__init__(metric="score", mode=mode)
        self.searches = list(searches)
        self.prepare = prepare
        self.running: dict[str, tuple[Search, int]] = {}
        """The search and trial index of each running trial, by trial ID."""

    def suggest(self, trial_id: str) -> Any:
        """Give Ray Tune the run configurations of the next tuning trial, one per seed.

        Return None if Tune must wait for running trials, or FINISHED if all searches have ended.
        """
        while trial := self._next_trial():
            search, number = trial
            if runs := self.prepare(search, number):
                self.running[trial_id] = trial
                return {"runs": runs}
            search.study.tell(number, math.nan)  # A score of NaN records the trial as failed.
        return None if self.running else self.FINISHED

    def _next_trial(self) -> tuple[Search, int] | None:
        """Return the search and index of a trial that can start now, or None if there is none."""
        # The searches take turns: the one with the fewest trials comes first. `study.points` has
        # the hyperparameters of each trial that was suggested so far.
        for search in sorted(self.searches, key=lambda search: len(search.study.points)):
            if search.study._can_start_trial(search.trials):
                # `next` returns None if every point of a finite search space has been tried.
                number = search.study.next()
                if number is not None:
                    return search, number
        return None

    def report(self, trial_id: str, step: int, value: float) -> tuple[Search, int] | None:
        """Report a trial's score at round `step` to the pruner.

        Return (search, trial index) if the trial should stop early, otherwise None.
        """
        # The experiment also has the final runs on the test set, which are never pruned.
        if trial_id not in self.running:
            return None
        search, number = self.running[trial_id]
        # Tuning can change the number of rounds, `total_steps`, so trials are compared at the same
        # fraction of their training. If the untuned run has 100 rounds, then round 10 of a trial
        # with 50 rounds is reported as round 20.
        trial_run = search.space.run(search.study.points[number])
        scaled_step = search._comparable_round(trial_run, step)
        should_stop = search.study.report(number, scaled_step, value)
        return (search, number) if should_stop else None

    def on_trial_complete(
        self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False
    ) -> None:
        """Record a finished trial's score; interrupted trials run again when the sweep resumes."""
        trial = self.running.pop(trial_id, None)  # Tune may call this twice
        if trial is None or error or not result:
            return
        # A trial is `done` when the runs of all its seeds have ended. Its result is not
        # `conclusive` after an infrastructure failure, such as a dead worker.
        if result.get("done") and result["conclusive"]:
            search, number = trial
            search.study.tell(number, float(result["score"]))
