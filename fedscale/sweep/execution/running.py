"""Run a planned sweep and determine its exit status.

A `Plan` lists the sweep's runs, and its `request` holds the user's options. Training records its
runs and errors in `plan.progress`, from which the module `summary` then prints the report.

With `--tune`, a sweep has two phases and two plans. First, a `TuningPlan` searches for
hyperparameters on validation data. The best values of a search are its winner. Then, the runs of
the `Plan` test the winners.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING

from rich.console import Console

from fedscale.cluster import output
from fedscale.cluster.output import in_notebook
from fedscale.config.subsets import subset_note
from fedscale.identity.fingerprint import pin_fingerprints
from fedscale.store import activity, planned
from fedscale.store.history.commands import SweepRequest
from fedscale.store.io import files, retries
from fedscale.store.searches import inherited
from fedscale.sweep.estimates import dry_run
from fedscale.sweep.execution import outage, steering, unfinished
from fedscale.sweep.execution.interrupt import STOPPED, StopHandler
from fedscale.sweep.execution.outcomes import RESULT_STATUSES
from fedscale.sweep.leaderboards import stored_baselines
from fedscale.sweep.options import FAILED
from fedscale.sweep.output import summary
from fedscale.sweep.planning import code_record, planned_record, starting_values
from fedscale.sweep.planning.other_versions import OtherVersions
from fedscale.sweep.planning.plan import ABORTED, Plan
from fedscale.sweep.tuning.tuning_plan import TuningPlan

if TYPE_CHECKING:
    from fedscale.store.searches.baselines import Baselines


@output.tolerate_write_errors()
def run(plan: Plan) -> int:
    """Run a planned sweep, print its results and return the exit status.

    The status is 0 on success, 130 after an interruption, and 1 if runs failed or did not finish.

    Raises:
        ConfigError: The input is invalid; no run has started.
    """
    from fedscale.sweep.execution import fetching

    # A benchmark may come with the results of baselines, which `stored_baselines` handles.
    # `baselines` is None if the report does not show any.
    baselines = stored_baselines.comparable(plan)
    notes = (*plan.notes, *stored_baselines.notes(plan, baselines), *starting_values.notes(plan))
    notes += tuple(code_record.notes(plan))
    plan = plan._replace(notes=notes)._for_this_attempt()
    tuning = TuningPlan.of(plan) if plan.request.tune else None

    console = _console()
    if plan.request.dry_run:
        plan.check_storage()
        # The trial steps of a dry run need the same imports as training.
        with pin_fingerprints(part for config in plan.every for part in config.parts):
            dry_run.describe(plan, console, tuning)
        for note in _experiment_notes(plan):
            console.print(note)
        return 0
    if plan.request.download:
        # `every` lists the configurations that a plan still has to train. A search has not chosen
        # its runs yet, so a few examples stand in for them.
        runs = list(plan.every)
        if tuning:
            runs += tuning.every
        fetching.download(runs, console)
        return 0
    plan.check_storage()  # A store that is unusable from the start is refused without waiting.
    stop = StopHandler(console)

    def is_stopping() -> bool:
        return stop.requested or ABORTED in plan.reasons or ABORTED in (tuning or plan).reasons

    with retries.retrying(outage.DriverRetries(plan.folder, console.print, is_stopping)):
        _train(plan, tuning, baselines, console, stop)
        # While trials run, a signal raises nothing. It sets this flag, and Tune ends the trials.
        return _report(plan, tuning, stop.requested, console)


def _console() -> Console:
    # Notebooks store all output, so use plain text without HTML or terminal control codes.
    terminal = False if in_notebook() else None  # With None, Rich detects the terminal itself.
    return Console(
        soft_wrap=True, markup=False, emoji=False, force_jupyter=False, force_terminal=terminal
    )


def _train(
    plan: Plan,
    tuning: TuningPlan | None,
    baselines: Baselines | None,
    console: Console,
    stop: StopHandler,
) -> None:
    """Tune if that was requested, and train the planned runs."""
    from fedscale.report.values import objective, order
    from fedscale.sweep import tune_runner
    from fedscale.sweep.tuning import tuning_stage

    if plan.request.labels or plan.request.colors:
        from fedscale.report.figures import legends

        legends.update_legend(plan.folder, plan.request.labels, plan.request.colors)
    try:
        with (
            stop.immediate(),  # In this block, Ctrl-C, SIGTERM and SIGHUP raise KeyboardInterrupt.
            plan.only_writer(),  # The results folder is locked against other sweeps.
            _steering(plan, tuning, stop),
            _replacing_runs(plan, tuning, console, stop),
            code_record.record(plan, _compare_with_stored_runs(plan)),
            code_record.record(tuning) if tuning else nullcontext(),
            activity.recorded(
                plan.folder, partial(_stop_reason, plan, tuning, stop), lambda: plan.ledger.lost
            ),
            ExitStack() as ray_connection,  # Tuning connects to Ray on this stack, for both phases.
        ):
            # Later reports read these from the results folder: the metric that ranks the runs, the
            # baselines, and the values that the methods have inherited from earlier tuning.
            objective.save(plan.folder, plan.ranking)
            order.save(plan.folder, _declared_values(plan))
            stored_baselines.save(plan.folder, stored_baselines.with_earlier(plan, baselines))
            row_names = {*plan.sweep.methods, *plan.sweep.references}
            inherited.update(plan.folder, row_names, list(starting_values.inherited(plan)))
            plan.attempt.begin()  # A requeued job will see that this attempt has started.
            _print_notes(plan, console)
            if tuning:
                tuning_stage.tune(
                    tuning, plan, console, stop, ray_connection, tuning_stage.run_test_stage
                )
            else:
                unfinished.select(plan, console)
                try:
                    tune_runner.execute(plan, console, stop)
                finally:
                    plan.ledger.pack(console)  # This combines the runs' small result files.
    except KeyboardInterrupt:
        stop.requested = True


@contextmanager
def _steering(plan: Plan, tuning: TuningPlan | None, stop: StopHandler) -> Iterator[None]:
    """Let other commands see the planned runs, and stop them, from the start."""
    phases = [tuning, plan] if tuning else [plan]
    with ExitStack() as stack:
        for phase in phases:
            stack.enter_context(steering.steerable(phase.folder, lambda: plan.ledger.lost))
            if plan.request.train:
                planned.write(phase.folder, planned_record.describe(phase))
        yield
    if plan.request.train and not _stop_reason(plan, tuning, stop):
        for phase in phases:
            with suppress(files.StoreError):  # The next command replaces the file.
                planned.remove(phase.folder)


def _compare_with_stored_runs(plan: Plan) -> SweepRequest:
    """Note which stored runs the command leaves out or outdates, and return its record."""
    request = plan.request
    versions = OtherVersions(plan)
    other_rounds = versions.with_other_rounds() if plan._reports_other_runs else {}
    plan.progress.other_rounds = {run_id for run_id, is_other in other_rounds.items() if is_other}
    if request.fresh and plan._reports_other_runs:
        plan.progress.outdated_versions = versions.outdated_by_fresh()
    return SweepRequest(list(request.seeds), request._states_seeds, other_rounds)


@contextmanager
def _replacing_runs(
    plan: Plan, tuning: TuningPlan | None, console: Console, stop: StopHandler
) -> Iterator[None]:
    """Set damaged runs aside before training, and afterwards drop those that stay outdated."""
    phases = [tuning, plan] if tuning else [plan]
    if plan.request.train:
        for phase in phases:
            phase.ledger.set_aside_damaged(console)
    yield
    has_tested = plan.progress.has_winners or not tuning
    if not (plan.request.train and has_tested) or _stop_reason(plan, tuning, stop):
        return
    for phase in phases:
        if plan.request.fresh and _has_finished(phase):
            phase.ledger.remove_unrepeated(phase.run_ids)
        with suppress(files.StoreError):  # The summary reports unreadable results.
            phase.ledger.retire_unrequested(phase.run_ids)


def _has_finished(plan: Plan) -> bool:
    runs = plan.ledger.with_replacements(plan.recorded())
    return plan.run_ids <= set(runs.loc[runs["status"].isin(RESULT_STATUSES), "run_id"])


def _stop_reason(plan: Plan, tuning: TuningPlan | None, stop: StopHandler) -> str:
    """Return why a sweep has ended before its work was done, or ""."""
    if stop.requested:
        return "interrupted"
    for phase in (tuning or plan, plan):
        if ABORTED in phase.reasons:
            return phase.reasons[ABORTED]
    return "; ".join(plan.untested)


def _declared_values(plan: Plan) -> dict[str, list[object]]:
    """Return the sweep's methods, cases and grid values in the order in which it lists them."""
    return {
        "method": list(plan.sweep.methods),
        "case": [config.case for config, _ in plan.grid],
        **{key: list(axis.values) for key, axis in plan.sweep.axes.items()},
    }


def _print_notes(plan: Plan, console: Console) -> None:
    """Print the warnings and hints that precede the runs."""
    notes = [*_experiment_notes(plan), *plan.notes, *plan.attempt.notes]
    if notes:
        console.print("\n".join(notes))  # At once, so that a notebook shows one output.


def _experiment_notes(plan: Plan) -> list[str]:
    """Return the distinct notes on runs that use only a part of their dataset."""
    distinct_data = dict.fromkeys(config.data for config in plan.every)
    notes = map(subset_note, distinct_data)
    return [note for note in dict.fromkeys(notes) if note]


def _report(plan: Plan, tuning: TuningPlan | None, was_interrupted: bool, console: Console) -> int:
    """Print the sweep's results or how to resume it, and return the exit status."""
    started_run_ids = tuning.started if tuning else plan.started  # Validation runs start first.
    resume_command = summary.how_to_resume(plan, has_started=bool(started_run_ids))
    failed_searches = plan.untested  # a message for each search in which every trial failed
    for message in failed_searches:
        console.print(message)

    if tuning and not plan.progress.has_winners:
        if failed_searches and not was_interrupted:
            return FAILED  # The cause must be removed before resuming helps.
        progress = summary.describe_progress(tuning, "validation runs")
        summary.report_stop(plan, progress, console, resume_command)
        return STOPPED if was_interrupted else FAILED
    if was_interrupted:
        progress = summary.describe_progress(plan, "runs")
        summary.report_stop(plan, progress, console, resume_command)
        return STOPPED
    status = summary.report_results(plan, console, resume_command)
    return FAILED if failed_searches else status
