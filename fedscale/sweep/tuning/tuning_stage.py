"""Run the two phases of `--tune`: searches on validation data, and test runs with the best values.

`tune` is the entry point. `validate` runs one hyperparameter search per method and grid
point, `_plan_tests` schedules the best hyperparameters of each search for testing, and
`run_test_stage` trains those runs. Throughout, `plan` holds the searches, and `final` is the plan
of the test runs.

A trial tries one combination of hyperparameters, with one run per seed. A `Stage` is a group of
runs that Ray Tune trains together. `validate` and `run_test_stage` are generators: each yields its
stage, stays paused while Ray Tune runs the trials, and continues when they have ended. This lets
the test runs be planned while Ray Tune is still running, so that they can reuse the trials'
processes.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, nullcontext
from dataclasses import replace
from typing import TYPE_CHECKING

from rich.console import Console

from fedscale.store.searches import selection_updates, tuning
from fedscale.sweep.estimates import computing, downloads
from fedscale.sweep.estimates.schedule import Wave
from fedscale.sweep.execution import failed_trials, unfinished
from fedscale.sweep.execution.interrupt import StopHandler
from fedscale.sweep.output import no_effect
from fedscale.sweep.planning.plan import ABORTED, Plan
from fedscale.sweep.proposers.base import Proposer
from fedscale.sweep.proposers.finalists import Finalists
from fedscale.sweep.proposers.trials import TuningTrials
from fedscale.sweep.tune_runner import TuneRunner, import_tune, load_problems, run_all
from fedscale.sweep.tuning.race import WIDENED, Race
from fedscale.sweep.tuning.search import Search
from fedscale.sweep.tuning.shared_searches import copy_searches
from fedscale.sweep.tuning.tuning_plan import TuningPlan

if TYPE_CHECKING:
    from fedscale.sweep.execution.experiment import Stage, Stages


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
        test: A generator function, such as `run_test_stage`, that receives a runner for `final` and
        yields
            its stages. If it is None, the test runs are only planned.
    """

    def stages() -> Stages:
        """Yield the stage of the validation trials, and then the stages of the test runs."""
        # 1. This line pauses until Ray Tune has run all validation trials.
        validation_runner = yield from validate(plan, final, console, stop, stack)
        # 2. The trials' scores are now known, so the test runs can be planned.
        final.progress.has_winners = _plan_tests(plan, final, console, stop)
        # 3. This block pauses until Ray Tune has trained the test runs.
        if final.progress.has_winners and test:
            test_runner = _test_runner(final, validation_runner)
            yield from test(test_runner)

    # `run_all` takes a stage from the generator, runs its trials with Ray Tune, and only then
    # takes the next. After an error, it closes the generator, whose `finally` blocks then run.
    run_all(stages(), stop)
    return final.progress.has_winners


def validate(
    plan: TuningPlan, final: Plan, console: Console, stop: StopHandler, stack: ExitStack
) -> Generator[Stage, None, ValidationRunner]:
    """Yield the stage of the remaining trials, if there are any, and return their runner."""
    _print_searches(plan, console)
    import_tune()
    # `only_writer` locks the results folder. The lock stays held while this generator is paused.
    with plan.only_writer():
        # The ledger manages the saved results; `pack` combines their many small files.
        plan.ledger.pack(console)
        _resume_searches(plan, console)
        _print_cost(plan, console)
        runner = ValidationRunner(plan, console, stop, stack)
        _check_test_data(plan, final, runner.remaining_samples, stop)
        total_trials = plan.samples
        if reused_trials := total_trials - runner.remaining_samples:
            console.print(f"{reused_trials} of {total_trials} trials are complete and are reused")
        try:
            # `_stages` yields nothing if no trial remains, or if the user has passed `--no-train`.
            yield from runner._stages()
        finally:
            plan.ledger.pack(console)
    return runner


def _print_searches(plan: TuningPlan, console: Console) -> None:
    """Print the searches, and the datasets and weights that must be downloaded for them."""
    # `every` lists runs that represent a plan's remaining work. The trials are not known yet, so
    # these are the searches' runs with untuned hyperparameters.
    for line in (*plan.describe(), *downloads.pending(plan.every)):
        console.print(line, highlight=False)


def _print_cost(plan: TuningPlan, console: Console) -> None:
    """Print the hours that the unfinished searches and their test runs need, if they are long."""
    work = []
    for search in plan.searches:
        if search.remaining and plan.request.train:
            work.append(Wave(search.space.base, sum(search._waves())))
            work.append(Wave(search.base, len(search.test_seeds)))
    for line in computing.describe(work):
        console.print(line, highlight=False)


def _resume_searches(plan: TuningPlan, console: Console) -> None:
    """Add the results of earlier invocations to the plan, unless `--fresh` discards them."""
    if not plan.request.fresh:
        for line in plan.drop_invalidated():
            console.print(line, highlight=False)
        plan.progress.done = plan.ledger._completed()  # the IDs of the completed runs
        # Another sweep in the results folder may have finished more trials of the same search.
        copy_searches(plan, console)
    # `recorded` reads the table of saved runs. `restore_search_runs` finds the runs of a search's
    # finished trials in it, and adds their IDs to those of the runs that the sweep covers.
    saved_runs = plan.recorded()
    for search in plan.searches:
        plan.restore_search_runs(search.study, search.runs, saved_runs)
    race_ids = {run.run_id for race in plan._races for run in race.race_runs()}
    plan.progress.run_ids |= race_ids & set(saved_runs["run_id"])
    if plan.request.train:
        failed_trials.reopen_tuning(plan, console)


def _check_test_data(
    plan: TuningPlan, final: Plan, remaining_trials: int, stop: StopHandler
) -> None:
    """Raise an error for unusable test data now, rather than after hours of trials."""
    will_train = remaining_trials and plan.request.train  # False with `--no-train`
    if will_train:
        # The test runs are still untuned here. `load_problems` loads and checks their data.
        untuned_test_runs = final.every
        load_problems(untuned_test_runs, stop)


def _plan_tests(plan: TuningPlan, final: Plan, console: Console, stop: StopHandler) -> bool:
    """Plan the test runs of the finished searches; return whether there are any."""
    if not is_finished(plan, console, stop):
        return False
    adopt_winners(plan, final)
    # `findings` holds lines for the sweep's final summary. These warnings name the settings whose
    # values made no difference to the trials.
    final.progress.findings += no_effect.warnings(plan.folder, plan.run_ids)
    has_test_runs = bool(final.grid)  # `adopt_winners` has filled this list.
    if has_test_runs:
        seeds = ", ".join(map(str, final.request.seeds))
        console.print(f"testing the best values with seeds {seeds}")
    return has_test_runs


def is_finished(plan: TuningPlan, console: Console, stop: StopHandler) -> bool:
    """Print the failures of the searches, and return whether any winners can be tested."""
    # `reasons` maps the IDs of failed runs to their errors. It has an error that ended the
    # whole sweep under the key `ABORTED`.
    for name, reason in plan.reasons.items():
        console.print(f"{name}: {reason}")
    if stop.requested or ABORTED in plan.reasons:
        return False
    unfinished_ids = _unfinished(plan)
    if not plan.request.train:
        return not unfinished_ids
    return any(search.base.run_id not in unfinished_ids for search in plan.searches)


def _unfinished(plan: TuningPlan) -> set[str]:
    """Return the untuned run's ID of each unfinished search, which its repeats share."""
    return {search.base.run_id for search in plan.searches if search.remaining}


def adopt_winners(plan: TuningPlan, final: Plan) -> None:
    """Save the best hyperparameters of each search in `plan`, and schedule test runs with them.

    The test runs, one per seed, replace the untuned runs in the sweep plan `final`.
    """
    failed = failed_trials.FailedTrials(plan)
    selections = []
    test_runs = {}  # The keys are run IDs, so that equal runs are planned only once.
    unfinished_ids = _unfinished(plan)
    for search in plan.searches:
        if search.base.run_id in unfinished_ids:
            final.progress.untested.append(
                f"{search.title}: not tested, because a trial was lost to the store or a machine; "
                "repeat the command to finish its search"
            )
            continue
        selected = search.select()
        if selected is None:
            final.progress.untested.append(
                f"{search.title}: not tested, because every trial failed or diverged, or recorded "
                f"no {plan.metric}; change the ranges, settings or objective"
            )
            continue
        winner, selection = selected  # the best configuration, and the record of its choice
        selections.append(replace(selection, failed_trials=failed.count(search)))
        for seed in search.test_seeds:
            run = winner.replace({"seed": seed})
            # `search.point` is the grid point that was tuned. Its label is the display name of a
            # baseline, and "" for any other method.
            test_runs[run.run_id] = (run, search.point.label)
        final.progress.findings += _warnings(search, selection)
    if selections:
        # Reports read the chosen values from the folder of the test runs.
        kept = selection_updates.add(final.folder, selections)
        for earlier in kept:
            if final.request.typed:  # The command's table shows this winner too.
                final.progress.findings += _selection_warnings(earlier)
            if earlier.metric != final.metric:
                final.progress.findings.append(
                    f"warning: {earlier.name} stays in this sweep's table, but was tuned for "
                    f"{earlier.metric}; list it again to tune it for {final.metric}"
                )
    final.set_grid(list(test_runs.values()))


def _warnings(search: Search, selection: tuning.Selection) -> Iterator[str]:
    """Yield the signs that a search's ranges or budget should change."""
    yield from _selection_warnings(selection)
    if isinstance(search, Race) and search._check.error:
        yield (
            f"warning: {search.title}: {selection.inherited_from} could not try the chosen values, "
            f"so a lead over it may come from tuning ({search._check.error})"
        )


def _selection_warnings(selection: tuning.Selection) -> Iterator[str]:
    """Yield those of the `_warnings` that the stored record of a search supports."""
    repeat = f"repeat {selection.repeat + 1}" if selection.repeat else ""
    title = ", ".join(filter(None, [selection.name, selection.condition, repeat]))
    if unvaried := selection.unvaried:
        yield (
            f"warning: {title}: the trials tried only one value of {', '.join(unvaried)}; "
            "raise --tune to search the range"
        )
    for key, search_range in selection.ranges.items():
        if WIDENED in search_range:
            yield f"{title}: {key} was searched in {search_range}"
    for key in selection.at_edge:
        search_range = selection.ranges.get(key, "not stored")
        if selection.tuner != "race":  # A race's range may bound the effective rate, and says so.
            search_range = search_range.removesuffix(" (log)")
        yield (
            f"warning: {title}: {key}={selection.chosen[key]:.4g} is at the edge of its "
            f"range ({search_range}); a wider range may score better"
        )
    if selection.finalists and not any(finalist["stable"] for finalist in selection.finalists):
        yield (
            f"warning: {title}: the loss of every finalist spiked or diverged; lower the "
            "range of local.lr, or clip gradients with optimizer.max_grad_norm"
        )


def _test_runner(final: Plan, validation_runner: ValidationRunner) -> TuneRunner:
    """Return the runner of the test runs in `final`, which reuse the workers of the trials."""
    runner = TuneRunner(final, validation_runner.console, validation_runner.stop)
    # The free memory was measured before the trials. A new measurement would be too low, because
    # the workers that the test runs will reuse already occupy memory.
    runner.free_memory = validation_runner.free_memory
    runner._problem_references = validation_runner._problem_references
    return runner


def run_test_stage(runner: TuneRunner) -> Stages:
    """Yield the stage of the unfinished test runs, if there are any."""
    final = runner.plan
    unfinished.select(final, runner.console)
    try:
        yield from runner._stages()
    finally:
        final.ledger.pack(runner.console)


def _proposers(plan: TuningPlan, warn: Callable[[str], None]) -> list[Proposer]:
    """Return a proposer for the trials of each search, and one for the finalists of each race."""
    trials = [TuningTrials(search, warn) for search in plan.searches]
    return [*trials, *map(Finalists, plan._races)]


class ValidationRunner(TuneRunner):
    """Runs the validation trials of `--tune`, and keeps their workers for the test runs."""

    plan: TuningPlan

    def __init__(
        self, plan: TuningPlan, console: Console, stop: StopHandler, stack: ExitStack
    ) -> None:
        super().__init__(plan, console, stop)
        self.stack = stack
        """Holds the connection to Ray. The owner of the stack closes it after the test runs."""
        self.remaining_samples = sum(search.remaining for search in plan.searches)
        """The number of unfinished trials, which Ray Tune calls samples."""

    def _session(self) -> AbstractContextManager[None]:
        """Connect to Ray for as long as `stack` is open, which includes the test runs."""
        # Exiting the base class's context disconnects from Ray. `_stages` would do that right after
        # the trials, so the context is handed to `stack`, and `_stages` gets one that does nothing.
        ray_connection = super()._session()
        self.stack.enter_context(ray_connection)
        return nullcontext()

    def _search_proposers(self) -> list[Proposer]:
        """Return the proposers of all searches."""
        return _proposers(self.plan, self.console.print)

    def _search_stage(self, searches: Sequence[Proposer]) -> Stage:
        """Return the stage of all searches, whose experiment and workers the test runs join."""
        return replace(self._stage(searches), is_followed=True)
