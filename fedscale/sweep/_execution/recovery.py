"""The Ray Tune scheduler of all sweeps, which keeps track of trials whose process has died.

Tune calls a scheduler's hooks with its controller, so they are also the place to adjust Tune's
internal state, which `ray_internals` does. `Display.active` is the progress display of the running
sweep, if there is one.
"""

from __future__ import annotations

from typing import Any, Protocol

from ray.tune.schedulers import FIFOScheduler, TrialScheduler

from fedscale.placement import ray_internals
from fedscale.sweep.progress import Display


class Supervisor(Protocol):
    """Decides where and whether a trial continues after its process has died."""

    def relocate(self, trial: Any) -> None:
        """Keep a trial that Tune restarts off the nodes that are now avoided."""

    def replaces(self, trial: Any) -> bool:
        """Return whether a new trial will take over from one that died before it began."""


class Recovery(FIFOScheduler):
    """Runs trials in order, and tells a restarted trial or the progress display about a crash."""

    kept_workers = 0
    """The number of idle processes that Tune must keep for later trials, as a search requests."""
    _supervisor: Supervisor | None = None

    def on_trial_result(self, controller: Any, trial: Any, result: dict[str, Any]) -> str:
        """Reset the trial's failure count and let it continue.

        Only consecutive failures should end a run: long runs on spot instances are preempted often.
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
        # Tune does not restart a trial that failed while pending, even if it has retries left.
        will_restart = trial.should_recover() and trial.status != trial.PENDING
        if will_restart:
            # The new process reads this flag when it sets up the trial.
            trial.config["restarted"] = True
            if self._supervisor:
                self._supervisor.relocate(trial)
            return
        if trial.should_recover() and self._supervisor and self._supervisor.replaces(trial):
            return
        if Display.active is not None:
            Display.active.failed(trial)
