"""`StudySearcher`, kept for programs that import it from the released `fedscale.sweep.search`.

Sweeps do not use it. The trials of a search come from the proposers in `sweep._proposers.trials`.
"""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Any

from fedscale.compat._searchers.base import SweepSearcher
from fedscale.config import RunConfig
from fedscale.sweep.search import Study
from fedscale.sweep.suggestions import Point


class StudySearcher(SweepSearcher):
    """Ray Tune searcher that gets hyperparameters from an Optuna `Study` and reports scores."""

    def __init__(
        self,
        study: Study,
        mode: str,
        prepare: Callable[[Point], list[RunConfig]],
        width: Callable[[], float] = lambda: math.inf,
    ) -> None:
        """Create a Ray Tune searcher that draws points (hyperparameter values) from `study`.

        Args:
            study: The study, which no other process may use.
            mode: "max" or "min".
            prepare: Called with each point before it starts; returns the point's runs.
            width: Returns the current limit on the number of concurrent trials. Trials that are
                still waiting for resources count towards it.
        """
        super().__init__(metric="score", mode=mode)
        self.study = study
        self.prepare = prepare
        self.width = width
        self.numbers: dict[str, int] = {}
        """The study's number of each running trial, by Ray Tune's trial ID."""

    def suggest(self, trial_id: str) -> Any:
        """Give Ray Tune the run configurations of the next trial, one per seed.

        Return None if Tune must wait for running trials, or FINISHED if nothing is left to try.
        """
        if self.study._awaits_startup_results(len(self.numbers)):
            return None
        num_running = len(self.numbers)
        if num_running >= self.width():
            return None
        number = self.study.next(self.numbers.values())
        if number is None:
            is_finished = self.study.is_exhausted and not self.study.waiting
            return self.FINISHED if is_finished else None
        self.numbers[trial_id] = number
        return {"runs": self.prepare(self.study.points[number])}

    def report(self, trial_id: str, step: int, value: float) -> int | None:
        """Pass a trial's score at round `step` to Optuna's pruner.

        Return the trial's index in the search if it should stop early, otherwise None.
        """
        number = self.numbers[trial_id]
        return number if self.study.report(number, step, value) else None

    def on_trial_complete(
        self, trial_id: str, result: dict[str, Any] | None = None, error: bool = False
    ) -> None:
        """Record a finished trial's score; interrupted trials run again when the search resumes."""
        number = self.numbers.pop(trial_id, None)  # Tune may call this twice
        if number is None or error or not result:
            return
        # A result is not `conclusive` after an infrastructure failure, such as a dead worker.
        if result.get("done") and result["conclusive"]:
            self.study.tell(number, float(result["score"]))
