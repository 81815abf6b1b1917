"""Reuse the `--tune` searches of other sweeps, such as the parts of a job array.

A search tries hyperparameter values in numbered trials, and each trial has one run per validation
seed. The search's progress is a `Study`, which is stored as a log of events in a journal file.
Reusing a search therefore takes two copies: first the runs of its trials, and then its log.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from rich.console import Console

from fedscale.config import RunConfig
from fedscale.core.containers.mappings import without
from fedscale.store.io import files
from fedscale.store.searches import journal
from fedscale.sweep.tuning.race import Race
from fedscale.sweep.tuning.race_log import RaceLog
from fedscale.sweep.tuning.tuning_plan import Search, TuningPlan

if TYPE_CHECKING:
    from fedscale.sweep.search.optuna_study import Study


def copy_searches(plan: TuningPlan, console: Console) -> None:
    """Continue each search from the sweep in the results folder that is furthest with it.

    The trials of a search do not depend on timing or on the test seeds, so all sweeps that share a
    search have the same trials. The caller must hold the lock on the plan's folder.
    """
    num_copied = 0
    for search in plan.searches:
        if search._unfinished_trials:
            num_copied += _copy_search(plan, search)
    # A race that ends determines a finalist of each race that extends its method.
    while sum(_copy_finalists(plan, race) for race in plan._races):
        pass
    if num_copied:
        place = files.display_path(plan.request.results)
        console.print(f"{num_copied} tuning trials were copied from other sweeps in {place}")


def assume_copied(plan: TuningPlan) -> None:
    """Let a dry run count the trials that `copy_searches` would adopt, without writing anything."""
    for search in plan.searches:
        for study in _studies_in_other_sweeps(plan, search):
            completed = filter(study._has_completed, study.told)
            runs = [run for trial in completed for run in search.runs(study.points[trial])]
            if len(study.events) <= len(search.study.events) or plan._without_stored(runs):
                continue
            if isinstance(search, Race):
                log = RaceLog.read(str(study.place))
                if any(run.run_id not in log.spikes for run in runs):
                    continue  # The race would look for these runs in its own folder.
                search._log = log
            search.study = study


def _copy_search(plan: TuningPlan, search: Search) -> int:
    """Adopt the longest usable log that another sweep has of `search`.

    Return the number of finished trials that this sweep has gained.
    """
    other_studies = _studies_in_other_sweeps(plan, search)
    own_study = search.study
    longest_first = sorted(other_studies, key=lambda study: -len(study.events))
    for study in longest_first:
        if len(study.events) <= len(own_study.events):
            continue
        is_usable = _copy_runs(plan, search, study)
        if is_usable:
            _replace_log(own_study, study)
            del search.study  # This cached property will be read again from the new log.
            return len(study.told) - len(own_study.told)  # `told` has the finished trials' scores.
    return 0


def _copy_finalists(plan: TuningPlan, race: Race) -> int:
    """Adopt the runs of a race's finalists that other sweeps have scored; return their number."""
    pending = race.pending_runs()
    if not pending:
        return 0
    scores: dict[str, float | None] = {}
    for sweep_name in plan.ledger._other_sweeps:
        folder = race._journal_folder(sweep_name)
        if logged := RaceLog.read(folder).scores:
            scores |= without(logged, *plan.ledger.invalidated_elsewhere(sweep_name))
    scored = [run for run in pending if run.run_id in scores]
    missing = [run for run in scored if run.run_id not in plan.done]
    plan.progress.done |= plan.ledger.copy(missing, labels={}, replace=True)
    failed = [run for run in missing if scores[run.run_id] is None and run.run_id not in plan.done]
    plan.ledger._copy_incomplete(failed, labels={}, ended=["diverged", "failed"])
    usable = [*failed, *(run for run in scored if run.run_id in plan.done)]
    for run in usable:
        race.tell(run, scores[run.run_id])
    return len(usable)


def _replace_log(own_study: Study, source: Study) -> None:
    """Overwrite the stored log of `own_study` with that of `source`."""
    # A journal file is a list of logs. Each log has its `events` and, in `about`, the settings
    # that identify its search. `others` are the file's logs of other searches, which are kept.
    log = {"about": source.about, "events": source.events}
    journal.write(own_study.place, [*own_study.others, log])


def _studies_in_other_sweeps(plan: TuningPlan, search: Search) -> list[Study]:
    """Load `search` from each other sweep in the results folder that has a log of it."""
    studies = []
    # The plan's `ledger` knows which runs each sweep in the results folder has stored.
    for sweep_name in plan.ledger._other_sweeps:
        with suppress(files.StoreError):  # That sweep reports its damaged log itself.
            folder = search._journal_folder(sweep_name)
            if journal.read(folder):
                study = search._load_study(sweep_name)
                invalidated = plan.ledger.invalidated_elsewhere(sweep_name)
                if not invalidated or search.scored_run_ids(study).isdisjoint(invalidated):
                    studies.append(study)
    return studies


def _copy_runs(plan: TuningPlan, search: Search, study: Study) -> bool:
    """Copy the runs of another sweep's study; return whether all its scores can be reused.

    A score can be reused only if this sweep now has the runs behind it. Runs that were computed
    with other package versions are not copied, so their scores cannot be reused.
    """

    def missing_runs(trials: Iterable[int]) -> list[RunConfig]:
        """Return the runs of these trials that this sweep has not completed so far."""
        # `points` has each trial's hyperparameter values, and `done` the IDs of completed runs.
        runs = (run for trial in trials for run in search.runs(study.points[trial]))
        return [run for run in runs if run.run_id not in plan.done]

    # First, copy the runs that another sweep has completed. With `replace`, they overwrite this
    # sweep's partial results. Only baseline runs have `labels`, so there are none here.
    all_trials = range(len(study.points))
    copied_ids = plan.ledger.copy(missing_runs(all_trials), labels={}, replace=True)
    plan.progress.done |= copied_ids

    if missing_runs(filter(study._has_completed, study.told)):
        return False

    # Next, copy the runs that ended early with one of these statuses, so that they are not rerun.
    ended = ["diverged", "failed", "pruned"]
    plan.ledger._copy_incomplete(missing_runs(study.told), labels={}, ended=ended)
    # Finally, copy the checkpoints of the unfinished (`waiting`) trials, so that they can resume.
    # With `--no-train`, nothing would resume from them.
    if plan.request.train:
        plan.ledger._copy_incomplete(missing_runs(study.waiting), labels={})
    return True
