"""Reuse the `--tune` searches of other sweeps, such as the parts of a job array.

A search's `Study` is stored as a log of `events` in a journal file. `points` lists the
hyperparameters of its trials, `told` maps the numbers of finished trials to their scores, and
`waiting` lists the unfinished ones. A trial has one run per validation seed.

Reusing a search takes two copies: the runs of its trials, through the plan's `ledger`, and then its
log. `plan.done` holds the IDs of this sweep's completed runs.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

from rich.console import Console

from fedscale.config import RunConfig
from fedscale.records import files, journal
from fedscale.sweep.tuning_plan import Search, TuningPlan

if TYPE_CHECKING:
    from fedscale.sweep.search import Study


def copy_searches(plan: TuningPlan, console: Console) -> None:
    """Continue each search from the sweep in the results folder that is furthest with it.

    The trials of a search do not depend on timing or on the test seeds, so all sweeps that share a
    search have the same trials. The caller must hold the lock on the plan's folder.
    """
    num_copied = 0
    for search in plan.searches:
        if search.remaining:  # the number of unfinished trials
            num_copied += _copy_search(plan, search)
    if num_copied:
        place = files.display_path(plan.request.results)
        console.print(f"{num_copied} tuning trials were copied from other sweeps in {place}")


def _copy_search(plan: TuningPlan, search: Search) -> int:
    """Adopt the longest usable log that another sweep has of `search`; count the gained trials."""
    other_studies = _studies_in_other_sweeps(plan, search)
    own_study = search.study
    for study in sorted(other_studies, key=lambda study: -len(study.events)):
        is_further = len(study.events) > len(own_study.events)
        if is_further and _copy_runs(plan, search, study):
            # `about` identifies the search; `others` are the other searches in the same file.
            stored = {"about": study.about, "events": study.events}
            journal.write(own_study.place, [*own_study.others, stored])
            del search.study  # This cached property will be read again from the new log.
            return len(study.told) - len(own_study.told)
    return 0


def _studies_in_other_sweeps(plan: TuningPlan, search: Search) -> list[Study]:
    """Load `search` from each other sweep in the results folder that has a log of it."""
    studies = []
    for sweep_name in plan.ledger._other_sweeps:
        with suppress(files.StoreError):  # That sweep reports its damaged log itself.
            # The log's folder depends on the objective, the metric of the final test runs.
            folder, _ = search._journal(search.final.metric, sweep_name)
            if journal.read(folder):
                studies.append(search._load_study(sweep_name))
    return studies


def _copy_runs(plan: TuningPlan, search: Search, study: Study) -> bool:
    """Copy the runs of another sweep's study; return whether all its scores can be reused.

    They cannot if other package versions computed them, because such runs are not copied.
    """

    def missing(numbers: Iterable[int]) -> list[RunConfig]:
        """Return the runs of these trials that this sweep has not completed."""
        runs = (run for number in numbers for run in search.runs(study.points[number]))
        return [run for run in runs if run.run_id not in plan.done]

    all_trials = range(len(study.points))
    # `copy` takes the runs that another sweep has completed, and returns their IDs. With `replace`,
    # they overwrite this sweep's partial results. `labels` would give names to baseline runs.
    plan.done |= plan.ledger.copy(missing(all_trials), labels={}, replace=True)
    unpruned_trials = study.told.keys() - study.pruned
    scored_trials = [number for number in unpruned_trials if math.isfinite(study.told[number])]
    if missing(scored_trials):
        return False
    # Runs that ended early are copied as they are, and unfinished ones with their checkpoints.
    ended = ["diverged", "failed", "pruned"]
    plan.ledger._copy_incomplete(missing(study.told), labels={}, ended=ended)
    if plan.request.train:  # With `--no-train`, nothing would resume from the checkpoints.
        plan.ledger._copy_incomplete(missing(study.waiting), labels={})
    return True
