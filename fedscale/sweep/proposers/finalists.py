"""Propose the runs with which a race compares its finalists."""

from __future__ import annotations

import math

from fedscale.config import RunConfig
from fedscale.sweep.proposers.base import Proposer, Work
from fedscale.sweep.tuning.race import Race


class Finalists(Proposer):
    """Proposes each finalist's runs as soon as the trials, or the baseline, have determined it."""

    def __init__(self, race: Race) -> None:
        self._race = race
        self._unscored_ids: set[str] = set()
        """The proposed runs that are running, or that must be repeated when the sweep resumes."""

    def propose(self) -> RunConfig | None:
        """Return a finalist's run that has neither a score nor been proposed."""
        for run in self._race.pending_runs():
            if run.run_id not in self._unscored_ids:
                self._unscored_ids.add(run.run_id)
                return run
        return None

    def finish(self, run: RunConfig, score: float | None) -> None:
        """Save a run's score."""
        if score is not None:
            self._race.tell(run, score)
            self._unscored_ids.remove(run.run_id)

    def stop(self, run: RunConfig) -> bool:
        """Rank the run's finalist last."""
        self.finish(run, math.nan)
        return True

    def remaining(self) -> Work:
        """Return the work of the finalists' runs, including those that are not known yet."""
        num_runs = self._race.num_pending_runs - len(self._unscored_ids)
        return Work(num_runs, num_runs * self._race.space.base.total_steps)
