"""Check a leaderboard's tuning: does a second search find better values on validation data?

A leaderboard stores the results of several tuned methods on one benchmark, as a `Baselines` object.
`checked_methods` chooses up to three of those methods. `run` tunes them again with another seed of
the hyperparameter sampler, and returns by how much each validation score has improved.
"""

from __future__ import annotations

from contextlib import ExitStack

from rich.console import Console

from fedscale.store.searches.baselines import Baselines
from fedscale.sweep.execution.interrupt import STOPPED, StopHandler
from fedscale.sweep.options import FAILED
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning.tuning_plan import Search, TuningPlan

ROWS = 3
"""The most methods that `checked_methods` returns."""


def _validation_score(stored: Baselines, method: str) -> float:
    """Return the best validation score of a method's stored search."""
    # `selections` describes each method's search. Its "best" lists the best score after each trial.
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
    """Tune the methods again; return the exit status and each method's gain in validation score.

    Only the sampler's seed changes. The trials keep their partition and initial weights, so that a
    gain comes from the hyperparameters alone.

    Args:
        final: The plan of the methods' final runs on the test set. The searches are derived from
            it, but these runs are not started.
        stored: The leaderboard, which has the results of the first searches.
    """
    from fedscale.sweep import tune_runner
    from fedscale.sweep.execution.steering import steerable
    from fedscale.sweep.tuning import tuning_stage

    final = final._for_this_attempt()
    plan = TuningPlan.of(final, _sampler_offset=1)  # The sampler proposes other values.
    console = Console(soft_wrap=True, markup=False, emoji=False)
    stop = StopHandler(console)  # `stop.requested` tells whether a signal has stopped the searches.
    ray_session = ExitStack()  # The trials' runner adds its connection to Ray to this stack.

    trial_stages = tuning_stage.validate(plan, final, console, stop, ray_session)
    try:
        # Within `immediate()`, SIGTERM raises KeyboardInterrupt, as Ctrl-C does.
        with stop.immediate(), ray_session, steerable(plan.folder, lambda: plan.ledger.lost):
            plan.attempt.begin()
            tune_runner.run_all(trial_stages, stop)  # The results go into `plan.searches`.
    except KeyboardInterrupt:
        stop.requested = True
    # `is_finished` also prints the searches' failures.
    if not tuning_stage.is_finished(plan, console, stop):
        console.print("the second search is incomplete; repeat the command to resume it")
        status = STOPPED if stop.requested else FAILED
        return status, {}
    # A search's `point` is the point of the sweep's grid that it tunes.
    gains = {search.point.method: _gain(search, stored) for search in plan.searches}
    return 0, gains


def _gain(search: Search, stored: Baselines) -> float:
    """Return by how much a finished search's validation score beats that of the stored search."""
    # `select` returns the winning configuration and a description of the search, or None if every
    # trial has failed. Such a search has found nothing better.
    selected = search.select()
    if selected is None:
        return 0.0
    _, selection = selected
    best = selection.best[-1]  # the best score after the last trial
    assert best is not None  # The search has a winner.
    sign = 1 if stored.mode == "max" else -1  # A gain is positive also for a minimized metric.
    return sign * (best - _validation_score(stored, search.point.method))
