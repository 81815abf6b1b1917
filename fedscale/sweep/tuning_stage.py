"""Run the validation stage of `--tune`, then plan test runs with the best hyperparameters.

`plan` holds the searches on validation data, and `final` the test runs. A `Stage` is a group of Ray
Tune trials. The generators here (`Stages`) yield each stage to `_run_all`, and continue when its
trials have ended. A search's `study.points` lists the hyperparameters of its trials, and
`search.space.base` is its untuned configuration, which has `total_steps` rounds. A trial has one
run per seed.

`tune` is the entry point. It calls `_validate` for the trials, and then `_plan_tests`.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from rich.console import Console

from fedscale.compat.decorators import backward_compatible
from fedscale.config import RunConfig
from fedscale.records import tuning
from fedscale.sweep import _no_effect, downloads
from fedscale.sweep._shared_searches import copy_searches
from fedscale.sweep.interrupt import StopHandler
from fedscale.sweep.plan import ABORTED, Plan
from fedscale.sweep.tune_runner import TuneRunner, _run_all, import_tune, load_problems
from fedscale.sweep.tuning_plan import Search, TuningPlan

if TYPE_CHECKING:
    from fedscale.sweep._experiment import Stage, Stages


class ValidationRunner(TuneRunner):
    """Runs the validation trials of `--tune`, and keeps their workers for the test runs."""

    plan: TuningPlan

    def __init__(
        self, plan: TuningPlan, console: Console, stop: StopHandler, stack: ExitStack
    ) -> None:
        super().__init__(plan, console, stop)
        self.stack = stack
        self.remaining_samples = sum(search.remaining for search in plan.searches)
        """The number of unfinished trials, which Ray Tune calls samples."""

    def _session(self) -> AbstractContextManager[None]:
        """Connect to Ray for as long as `stack` is open, which includes the test runs."""
        self.stack.enter_context(super()._session())
        return nullcontext()

    def _search_work(self) -> tuple[int, int]:
        """Return how many runs and training rounds remain in all searches."""
        seeds = len(self.plan.request.seeds)
        searches = self.plan.searches
        rounds = sum(search.remaining * search.space.base.total_steps for search in searches)
        return seeds * self.remaining_samples, seeds * rounds

    def _search_stage(self) -> Stage:
        """Return one stage with the remaining trials of all searches."""
        from fedscale.sweep._recovery import Recovery
        from fedscale.sweep.pruning import Pruning
        from fedscale.sweep.tuning_searcher import TuningSearcher

        def prepare(search: Search, number: int) -> list[RunConfig]:
            """Return the runs of a trial that is about to start; an invalid trial has none."""
            point = search.study.points[number]
            base = search.space.base
            if error := search.space.error(point):
                self.console.print(f"{search.title}: trial {number + 1} counts as failed: {error}")
                # Remove the trial's rounds and runs from the totals of the progress display.
                seeds = len(search.seeds)
                self.progress.expect(-seeds * base.total_steps, runs=-seeds)
            # The display has assumed the rounds of `base`, and is corrected if the runs differ.
            return self._prepare_runs(search.runs(point), assumed=base)

        def on_pruned(trial: tuple[Search, int], result: dict[str, Any]) -> None:
            """Record that the scheduler has stopped a trial early, after Ray Tune's `result`."""
            search, number = trial
            runs = search.runs(search.study.points[number])
            self._record_pruned(runs, search.study.pruning_reason(number), result)

        plan = self.plan
        searcher = TuningSearcher(plan.searches, plan.mode, prepare)
        # `Recovery` is the scheduler that only handles crashes; `Pruning` also stops poor trials.
        scheduler = Pruning(searcher, on_pruned) if plan.request.prune else Recovery()
        # Idle workers are kept for reuse, except on a cluster, where they would block others or
        # cost money.
        if plan.address == "local":
            scheduler.kept_workers = self.parallel_runs()
        # With `num_samples=-1`, Ray Tune starts trials until the searcher has no more.
        stage = self._stage(
            searcher, scheduler=scheduler, num_samples=-1, metric="score", mode=plan.mode
        )
        # `is_followed` lets the test runs join the same Tune experiment, and reuse its workers.
        return replace(stage, is_followed=True)


@backward_compatible("suspect_runs.warn_before_tuning")
def tune(
    plan: TuningPlan,
    final: Plan,
    console: Console,
    stop: StopHandler,
    stack: ExitStack,
    test: Callable[[TuneRunner], Stages] | None = None,
) -> bool:
    """Run the remaining tuning trials, then plan test runs with the best hyperparameters.

    Return False if tuning was interrupted or every trial failed, so that nothing can be tested.

    Args:
        plan: The hyperparameter searches on validation data.
        final: The plan of the test runs, which receives the best hyperparameters.
        console: Receives progress and failures.
        stop: Handles interruptions.
        stack: Keeps the Ray session open for the test runs.
        test: Yields the stages of the test runs with the given runner. They then run here, on the
            workers of the trials.
    """
    has_winners = False

    def stages() -> Stages:
        nonlocal has_winners
        runner = yield from _validate(plan, final, console, stop, stack)
        has_winners = _plan_tests(plan, final, console, stop)
        if has_winners and test:
            tester = TuneRunner(final, console, stop)
            tester.free_memory = runner.free_memory  # The kept workers occupy some of it now.
            yield from test(tester)

    _run_all(stages(), stop)
    return has_winners


def _validate(
    plan: TuningPlan, final: Plan, console: Console, stop: StopHandler, stack: ExitStack
) -> Generator[Stage, None, ValidationRunner]:
    """Yield the stage of the remaining trials, if there are any, and return their runner."""
    # `every` has run configurations that represent a plan in checks and estimates.
    for line in (*plan.describe(), *downloads.pending(plan.every)):
        console.print(line, highlight=False)
    import_tune()
    with plan.only_writer():  # This locks the results folder.
        # The ledger manages the saved results; `pack` combines their many small files.
        plan.ledger.pack(console)

        # Find the runs that earlier invocations have finished, unless `--fresh` discards them.
        if not plan.request.fresh:
            plan.done = plan.ledger._completed()
            copy_searches(plan, console)
        recorded = plan.recorded()
        for search in plan.searches:
            plan.restore_search_runs(search.study, search.runs, recorded)

        runner = ValidationRunner(plan, console, stop, stack)
        # Loading the test runs' data now reveals an unusable test set before hours of trials.
        if runner.remaining_samples and plan.request.train:
            load_problems(final.every, stop)
        if reused_trials := plan.samples - runner.remaining_samples:
            console.print(f"{reused_trials} of {plan.samples} trials are complete and are reused")
        try:
            yield from runner._stages()
        finally:
            plan.ledger.pack(console)
    return runner


def _is_finished(plan: TuningPlan, console: Console, stop: StopHandler) -> bool:
    """Print the failures of the searches, and return whether all of their trials have ended."""
    for name, reason in plan.reasons.items():
        console.print(f"{name}: {reason}")
    if stop.requested or ABORTED in plan.reasons:
        return False
    return not any(search.remaining for search in plan.searches)


def _plan_tests(plan: TuningPlan, final: Plan, console: Console, stop: StopHandler) -> bool:
    """Give `final` the test runs of the finished searches; return whether there are any."""
    if not _is_finished(plan, console, stop):
        return False
    adopt_winners(plan, final)
    # These warnings name settings whose values made no difference to the trials.
    final.findings += _no_effect.warnings(plan.folder, plan.run_ids)
    if final.grid:  # It now holds the test runs.
        seeds = ", ".join(map(str, final.request.seeds))
        console.print(f"testing the best values with seeds {seeds}")
    return bool(final.grid)


def adopt_winners(plan: TuningPlan, final: Plan) -> None:
    """Save the best hyperparameters of each search in `plan`, and schedule test runs with them.

    The test runs, one per seed, replace the untuned runs in the sweep plan `final`.
    """
    selections = []
    test_runs = {}  # (configuration, label of a baseline or ""), by run ID
    for search in plan.searches:
        selected = search.select()
        if selected is None:
            final.untested.append(
                f"{search.title}: not tested, because every trial failed or diverged, or recorded "
                f"no {plan.metric}; change the ranges, settings or objective"
            )
            continue
        winner, selection = selected  # the best configuration, and the record of its choice
        selections.append(selection)
        for seed in final.request.seeds:
            run = winner.replace({"seed": seed})
            test_runs[run.run_id] = (run, search.point.label)
        for key in selection.at_edge:
            search_range = search.space.axes[key].text(search=True)
            final.findings.append(
                f"warning: {search.title}: {key}={selection.chosen[key]:.4g} is at the edge of its "
                f"range ({search_range}); a wider range may score better"
            )
    if selections:
        tuning.write(final.folder, selections)
    final.set_grid(list(test_runs.values()))
