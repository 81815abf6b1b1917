"""Let a repeated command try the failed trials of its searches again.

A search's log ranks a diverged trial and a failed one last alike. The status of the stored runs
tells them apart.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any

from rich.console import Console

from fedscale.config import RunConfig
from fedscale.sweep.execution.outcomes import RESULT_STATUSES
from fedscale.sweep.tuning.race import Race

if TYPE_CHECKING:
    from fedscale.sweep.planning.plan import Plan
    from fedscale.sweep.search.optuna_study import Study
    from fedscale.sweep.tuning.search import Search
    from fedscale.sweep.tuning.tuning_plan import TuningPlan

_RunsOf = Callable[[Mapping[str, Any]], list[RunConfig]]


class FailedTrials:
    """Finds the failed trials among a plan's stored runs."""

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        runs = plan.ledger.with_replacements(plan.recorded())
        self._statuses = dict.fromkeys(plan.reasons, "failed")  # Some runs could store nothing.
        self._statuses.update(zip(runs["run_id"], runs["status"], strict=True))

    def count(self, search: Search) -> int:
        """Count the trials of a finished search that have a failed run, also as finalists."""
        numbers: dict[str, int] = {}
        if isinstance(search, Race):
            run_ids = {run.run_id for run in search.race_runs()} & search._log.trials.keys()
            numbers = {run_id: search._log.trials[run_id] for run_id in run_ids}
        for number, (values, _) in enumerate(search._scored_trials()):
            numbers |= {run.run_id: number for run in search.runs(values)}
        return len({numbers[run_id] for run_id in self._failed(numbers)})

    def reopen(self, study: Study, runs_of: _RunsOf, budget: int) -> int:
        """Make a study repeat the failed ones of its first `budget` trials; return their number."""
        numbers = [
            number
            for number in study.told.keys() - study.pruned
            if number < budget and self._has_failed(study, number, runs_of)
        ]

        def abandon(points: Sequence[Mapping[str, Any]]) -> None:
            self._abandon({run.run_id for point in points for run in runs_of(point)})

        if numbers:
            study._reopen(numbers, abandon)
        return len(numbers)

    def reopen_finalists(self, race: Race) -> None:
        """Make a race forget its failed runs, and everything that it has derived from them."""
        log = race._log
        for run_id, score in list(log.scores.items()):
            if score is None and not self._has_lost(run_id):
                del log.scores[run_id]
        for run_id in self._failed(log.spikes):
            del log.spikes[run_id]
        for name in vars(race).keys() - {"study", "_log"}:
            if isinstance(getattr(type(race), name, None), cached_property):
                delattr(race, name)

    def _has_lost(self, run_id: str) -> bool:
        """Return whether a run lacks a score because of its settings or the user's choice."""
        return self._statuses.get(run_id) in ("diverged", "pruned")

    def _failed(self, run_ids: Collection[str]) -> set[str]:
        stored = (run_id for run_id in run_ids if run_id in self._statuses)
        return {run_id for run_id in stored if self._statuses[run_id] not in RESULT_STATUSES}

    def _has_failed(self, study: Study, number: int, runs_of: _RunsOf) -> bool:
        score = study.told[number]
        penalty = self._plan.sweep.penalty
        if penalty is None and math.isfinite(score):
            return False
        run_ids = [run.run_id for run in runs_of(study.points[number])]
        if self._failed(run_ids):
            return True
        # A command may have been killed after it repeated a run, but before it logged the score.
        is_unscored = not math.isfinite(score) or score == penalty
        has_diverged = "diverged" in map(self._statuses.get, run_ids)
        return bool(run_ids) and is_unscored and not has_diverged

    def _abandon(self, run_ids: set[str]) -> None:
        """Take the runs of discarded trials out of the plan. The search may propose them again."""
        plan = self._plan
        run_ids = run_ids - plan.started
        plan.progress.run_ids -= run_ids
        plan._compaction.wait()
        plan.ledger._delete(self._failed(run_ids) - plan.ledger.awaiting_replacement())
        if plan.request.prune:  # A reused run would report no intermediate scores to the pruner.
            plan.progress.done -= run_ids
            plan.ledger._outdated_ids.update(run_ids)


def reopen_search(plan: Plan, console: Console) -> None:
    """Schedule the failed trials of `--search optuna`."""
    _announce(FailedTrials(plan).reopen(plan.study, plan.runs, plan.samples), console)


def reopen_tuning(plan: TuningPlan, console: Console) -> None:
    """Schedule the failed trials and finalists of `--tune`."""
    failed = FailedTrials(plan)
    counts = [
        failed.reopen(search.study, search.runs, search._num_suggested) for search in plan.searches
    ]
    for race in plan._races:
        failed.reopen_finalists(race)
    _announce(sum(counts), console)


def _announce(count: int, console: Console) -> None:
    if count:
        console.print(
            f"{count} failed trials are tried again; if one succeeds, its search continues from it"
        )
