"""The Ray Tune scheduler of all sweeps, which keeps track of trials whose process has died.

Tune calls a scheduler's hooks with its controller, so they are also the place to adjust Tune's
internal state, which `ray_internals` does. `Display.active` is the progress display of the running
sweep, if there is one.
"""

from __future__ import annotations

from typing import Any, Protocol

from ray.tune.schedulers import FIFOScheduler, TrialScheduler

from fedscale.cluster import ray_internals
from fedscale.sweep.output.progress import Display


class Supervisor(Protocol):
    """Watches the trials, and decides what happens after a process has died."""

    def watch(self, trial: Any) -> None:
        """Begin to watch a trial that has been queued."""

    def handles_death(self, trial: Any) -> bool:
        """Return whether the trial's run will be repeated, or has been reported as failed."""


class Recovery(FIFOScheduler):
    """Runs trials in order, and tells the supervisor or the progress display about a crash."""

    kept_workers = 0
    """The number of idle processes that Tune must keep for later trials, as a search requests."""
    _supervisor: Supervisor | None = None

    def on_trial_add(self, controller: Any, trial: Any) -> None:
        """Pass a queued trial to the supervisor."""
        if self._supervisor:
            ray_internals.omit_trials_from_snapshots(controller)
            self._supervisor.watch(trial)

    def on_trial_result(self, controller: Any, trial: Any, result: dict[str, Any]) -> str:
        """Reset the trial's failure count and let it continue.

        The count matters only to a program that gives this scheduler to a `Tuner` of its own.
        """
        ray_internals.reset_failure_count(trial)
        return str(TrialScheduler.CONTINUE)

    def on_trial_complete(self, controller: Any, trial: Any, result: dict[str, Any]) -> None:
        """Make Ray Tune forget earlier trials, so that its work per trial stays constant."""
        ray_internals.forget_finished_trials(controller)
        if self.kept_workers:
            ray_internals.keep_idle_actors(controller, trial, self.kept_workers)
            self.kept_workers = 0  # One call suffices, and another would raise the limit further.

    def on_trial_error(self, controller: Any, trial: Any) -> None:
        """Mark a trial that Ray Tune will restart, and report one that it has given up on."""
        # A sweep allows Tune no failures, but Tune does not count an announced preemption as one.
        # It never restarts a trial that failed while pending.
        will_restart = trial.should_recover() and trial.status != trial.PENDING
        if will_restart:
            # The new process reads this flag when it sets up the trial.
            trial.config["restarted"] = True
            return
        if self._supervisor and self._supervisor.handles_death(trial):
            return
        if Display.active is not None:
            Display.active.failed(trial)
