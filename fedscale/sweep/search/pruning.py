"""Stop unpromising search trials early with an Optuna pruner.

Each Ray Tune trial trains one run. After each of its evaluations, the search decides whether the
run stops. The search compares its trials at the same round of their first seed, and never proposes
the other seeds of a pruned one.

The base class `Recovery` runs trials in order and handles their crashes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from ray.tune.schedulers import TrialScheduler

from fedscale.sweep.execution.recovery import Recovery
from fedscale.sweep.execution.result import TrialResult


class PrunableSearcher(Protocol):
    """The interface of a Ray Tune searcher that can decide to stop unpromising trials early."""

    def report(self, trial_id: str, step: int, value: float) -> Any:
        """Report a trial's score at round `step` to the pruner.

        Return the search's identifier for the trial if it should stop early, otherwise None.
        """


class Pruning(Recovery):
    """A Ray Tune scheduler that stops a trial early when Optuna's pruner finds it unpromising."""

    def __init__(
        self, search: PrunableSearcher, pruned: Callable[[Any, TrialResult], None]
    ) -> None:
        """Create a Ray Tune scheduler that asks `search` which trials to stop early.

        Args:
            search: The searcher that passes intermediate scores to Optuna's pruner.
            pruned: Called with a trial's identifier and last result when it is pruned.
        """
        super().__init__()
        self.search = search
        self.pruned = pruned

    def __getstate__(self) -> dict[str, Any]:
        """Give Ray Tune an empty state to pickle when it checkpoints this scheduler.

        No state is needed because the search resumes from its history in the results folder.
        """
        return {}

    def on_trial_result(self, controller: Any, trial: Any, result: TrialResult) -> str:  # type: ignore[override]
        """Report an evaluation to the pruner and return whether the trial continues or stops."""
        super().on_trial_result(controller, trial, dict(result))
        if result["done"]:
            return str(TrialScheduler.CONTINUE)
        step = int(result["reached"])
        value = float(result["score"])
        pruned_trial = self.search.report(trial.trial_id, step, value)
        if pruned_trial is None:
            return str(TrialScheduler.CONTINUE)
        self.pruned(pruned_trial, result)  # This callback marks the run as pruned in the results.
        return str(TrialScheduler.STOP)
