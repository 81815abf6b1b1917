"""Propose the runs of an Optuna study, in which a trial has one run per seed."""

from __future__ import annotations

import math
from abc import abstractmethod
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from fedscale.config import RunConfig
from fedscale.report.values import swept_references
from fedscale.sweep.proposers.base import Proposer, Work

if TYPE_CHECKING:
    from fedscale.sweep.planning.plan import Plan
    from fedscale.sweep.search.optuna_study import Study
    from fedscale.sweep.tuning.search import Search


@dataclass
class _OpenTrial:
    """A trial with the scores of those of its runs that have ended, by seed."""

    number: int
    runs: list[RunConfig]
    scores: dict[int, float | None] = field(default_factory=dict)
    num_ended: int = 0
    """The number of ended runs, which exceeds that of the scores if a seed is listed twice."""


class _Trials(Proposer):
    """Proposes each trial's runs side by side, and tells the study their mean score.

    With pruning, the first seed runs alone, and the others follow unless it is pruned. Subclasses
    decide when the next trial may start.
    """

    def __init__(self, study: Study, num_trials: int, trial_work: Work) -> None:
        self._study = study
        self._num_unopened = num_trials
        self._trial_work = trial_work
        self._prunes = "prune" in study.about
        self._open: dict[int, _OpenTrial] = {}
        self._ready = deque[tuple[_OpenTrial, RunConfig]]()
        self._running: list[tuple[_OpenTrial, RunConfig]] = []

    @abstractmethod
    def _can_open(self) -> bool:
        """Return whether the next trial may start before further results have arrived."""

    @abstractmethod
    def _runs(self, number: int) -> list[RunConfig]:
        """Return a trial's run for each seed, or [] if its values are invalid."""

    def propose(self) -> RunConfig | None:
        """Return the next run of an open trial, or else the first of a new trial."""
        while not self._ready:
            if not self._can_open():
                return None
            number = self._study.next(busy=self._open)
            if number is None:
                return None
            self._open_trial(number)
        trial, run = self._ready.popleft()
        self._running.append((trial, run))
        return run

    def _open_trial(self, number: int) -> None:
        self._num_unopened -= 1
        trial = _OpenTrial(number, self._runs(number))
        if not trial.runs:
            self._study.tell(number, math.nan)
            return
        self._open[number] = trial
        first_runs = trial.runs[:1] if self._prunes else trial.runs
        self._ready.extend((trial, run) for run in first_runs)

    def _position(self, run: RunConfig) -> int:
        """Find a run in `_running` by identity, since two trials may have equal runs."""
        return next(index for index, (_, other) in enumerate(self._running) if other is run)

    def prune(self, run: RunConfig, round: int, score: float) -> str:
        """Pass the score of a trial's first seed to the study's pruner."""
        trial, _ = self._running[self._position(run)]
        if run is trial.runs[0] and self._study.report(trial.number, round, score):
            return self._study.pruning_reason(trial.number)
        return ""

    def finish(self, run: RunConfig, score: float | None) -> None:
        """Record a run's score, and end its trial if it was the last run."""
        trial, _ = self._running.pop(self._position(run))
        trial.scores[run.seed] = score
        trial.num_ended += 1
        if trial.number in self._study.pruned:
            # The other seeds of a stopped trial may end after it.
            self._open.pop(trial.number, None)
        elif trial.num_ended == len(trial.runs):
            self._close(trial)
        elif self._prunes and run is trial.runs[0]:
            self._ready.extend((trial, later) for later in trial.runs[1:])

    def stop(self, run: RunConfig) -> bool:
        """Prune the run's trial, and drop its seeds that have not started."""
        trial, _ = self._running[self._position(run)]
        self._ready = deque(entry for entry in self._ready if entry[0] is not trial)
        self._study.stop(trial.number)
        self.finish(run, None)
        return True

    def _close(self, trial: _OpenTrial) -> None:
        """Tell the study a trial's score. Without one, the trial runs again on resuming."""
        del self._open[trial.number]
        # The sum follows the order of the seeds, so that its rounding does not depend on timing.
        scores = [trial.scores[run.seed] for run in trial.runs]
        known = [score for score in scores if score is not None]
        if len(known) == len(scores):
            num_expected = len(self._study.told) + 1
            self._study.tell(trial.number, sum(known) / len(known))
            # A repeated trial that fails again confirms the saved trials that followed it.
            self._num_unopened -= len(self._study.told) - num_expected

    def remaining(self) -> Work:
        """Return the work of the waiting runs and of the trials that have not been suggested."""
        waiting = [run for _, run in self._ready]
        for trial in self._open.values():
            if self._prunes and not trial.scores:
                waiting += trial.runs[1:]
        num_trials = 0 if self._study.is_exhausted else max(0, self._num_unopened)
        return Work(
            runs=len(waiting) + num_trials * self._trial_work.runs,
            rounds=sum(run.total_steps for run in waiting) + num_trials * self._trial_work.rounds,
        )


class SearchTrials(_Trials):
    """The trials of `--search optuna`, each of which uses the results that have arrived by then.

    Args:
        plan: The sweep's plan.
        width: Returns how many runs may be running or waiting for resources.
    """

    def __init__(self, plan: Plan, width: Callable[[], float]) -> None:
        num_seeds = len(plan.request.seeds)
        trial_work = Work(num_seeds, num_seeds * plan.base.total_steps)
        super().__init__(plan.study, plan.samples - len(plan.study.told), trial_work)
        self._plan = plan
        self._width = width

    def _can_open(self) -> bool:
        # A small space has fewer points than requested. Asking for another one marks it exhausted.
        surplus = self._plan.request.num_samples - self._plan.samples
        if self._num_unopened + surplus <= 0:
            return False
        if self._study.is_exhausted and not self._study.waiting:
            return False
        if self._study._awaits_startup_results(num_running=len(self._open)):
            return False
        return len(self._running) < self._width()

    def _runs(self, number: int) -> list[RunConfig]:
        runs = self._plan.runs(self._study.points[number])
        references = [run.run_id for run in runs if run.run_id in self._plan.labels]
        swept_references.add(self._plan.folder, dict.fromkeys(references, ""))
        return runs


class TuningTrials(_Trials):
    """The trials of one search of `--tune`, which wait so that timing cannot change their values.

    Args:
        search: The search.
        warn: Receives a message about each trial with invalid values.
    """

    def __init__(self, search: Search, warn: Callable[[str], None]) -> None:
        num_seeds = len(search.seeds)
        trial_work = Work(num_seeds, num_seeds * search.space.base.total_steps)
        super().__init__(search.study, len(search._unfinished_trials), trial_work)
        self._search = search
        self._warn = warn

    def _can_open(self) -> bool:
        return self._study._can_start_trial(self._search._num_suggested)

    def _runs(self, number: int) -> list[RunConfig]:
        values = self._study.points[number]
        if error := self._search.space.error(values):
            self._warn(f"{self._search.title}: trial {number + 1} counts as failed: {error}")
        return self._search.runs(values)

    def prune(self, run: RunConfig, round: int, score: float) -> str:
        """Compare trials at the same fraction of their training, whose length may be tuned."""
        return super().prune(run, self._search._comparable_round(run, round), score)
