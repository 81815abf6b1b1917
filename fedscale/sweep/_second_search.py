"""Check a leaderboard's tuning: does a second search find better values on validation data?

`stored` holds the leaderboard's results. Its `selections` describe each method's original search,
in which "best" lists the best validation score after each trial. `final` is the plan of the test
runs, from which `TuningPlan.of` derives one search per method.
"""

from __future__ import annotations

from contextlib import ExitStack
from dataclasses import replace
from typing import TYPE_CHECKING

from rich.console import Console

from fedscale.records._baselines import Baselines
from fedscale.sweep._requeue import Attempt
from fedscale.sweep.interrupt import STOPPED, StopHandler
from fedscale.sweep.options import FAILED
from fedscale.sweep.plan import Plan
from fedscale.sweep.tuning_plan import Search, TuningPlan

if TYPE_CHECKING:
    from fedscale.sweep._experiment import Stages

ROWS = 3
"""The most methods that `checked_methods` returns."""


def _validation_score(stored: Baselines, method: str) -> float:
    """Return the best validation score of a method's stored search."""
    score: float = stored.selections[method]["best"][-1]
    return score


def checked_methods(stored: Baselines) -> list[str]:
    """Return the simplest method, and the best and the worst of the others on validation data."""
    # A benchmark lists its simplest baseline first.
    simplest, *others = stored.methods
    others.sort(key=lambda method: _validation_score(stored, method))
    chosen = {simplest, *others[:1], *others[-1:]}
    return [method for method in stored.methods if method in chosen]


def run(final: Plan, stored: Baselines) -> tuple[int, dict[str, float]]:
    """Repeat the searches of `final`, without test runs; return the exit status and the gains.

    Only the sampler's seed changes. The trials keep their partition and initial weights, so that a
    gain over the `stored` search comes from the hyperparameters alone.
    """
    from fedscale.sweep import tune_runner, tuning_stage

    plan = TuningPlan.of(final)
    # `_repetition` is added to the sampler's seed, so 1 makes it propose other values.
    plan.searches = [replace(search, _repetition=1) for search in plan.searches]
    # The attempt lets the searches continue if Slurm requeues the job.
    plan.attempt = Attempt.of(plan.folder, plan.request, final.run_ids)
    console = Console(soft_wrap=True, markup=False, emoji=False)
    stop = StopHandler(console)
    session = ExitStack()  # It will hold the connection to Ray.

    def trial_stages() -> Stages:
        """Yield the searches' remaining trials on validation data, as a stage for Ray Tune."""
        yield from tuning_stage._validate(plan, final, console, stop, session)

    try:
        with stop.immediate(), session:  # SIGTERM raises KeyboardInterrupt too.
            plan.attempt.begin()
            tune_runner._run_all(trial_stages(), stop)
    except KeyboardInterrupt:
        stop.requested = True
    # `_is_finished` also prints the searches' failures.
    if not tuning_stage._is_finished(plan, console, stop):
        console.print("the second search is incomplete; repeat the command to resume it")
        status = STOPPED if stop.requested else FAILED
        return status, {}
    gains = {search.point.method: _gain(search, stored) for search in plan.searches}
    return 0, gains


def _gain(search: Search, stored: Baselines) -> float:
    """Return by how much a finished search's validation score beats that of the stored search."""
    selected = search.select()  # The second item describes the search, as in `stored.selections`.
    if selected is None:  # A search whose trials all diverge has found nothing better.
        return 0.0
    _, selection = selected
    best = selection.best[-1]
    assert best is not None  # The search has a winner.
    sign = 1 if stored.mode == "max" else -1
    return sign * (best - _validation_score(stored, search.point.method))
