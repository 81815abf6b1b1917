"""Run a planned sweep, print its report and determine the exit status.

`run` handles `--dry-run` and `--download` itself. Otherwise, `_train_and_report` trains the runs,
and then prints the results or, if the sweep was cut short, how to resume it.

A `Plan` lists the sweep's runs, and its `request` holds the user's options. The functions here and
those that they call record the sweep's progress in it, such as the errors of failed runs.

With `--tune`, a sweep has two phases. First, a `TuningPlan` searches for hyperparameters on
validation data. The best values of a search are its winner. Then, the runs of the `Plan` test the
winners.
"""

from __future__ import annotations

import re
import shlex
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from rich.console import Console

from fedscale.config import gpu_share
from fedscale.config._subsets import subset_note
from fedscale.data.custom.loading import omit_reported
from fedscale.merge.ot import OT
from fedscale.placement import output, sessions
from fedscale.placement._unattended import NO_TERMINAL
from fedscale.placement.output import in_notebook
from fedscale.records import _inherited, _logs, files, reading
from fedscale.records.tuning import Selection
from fedscale.sweep import _no_effect, _stored, downloads, dry_run, duration
from fedscale.sweep._requeue import Attempt
from fedscale.sweep.interrupt import STOPPED, StopHandler, build_resume_command, qualify_commands
from fedscale.sweep.options import FAILED
from fedscale.sweep.plan import ABORTED, Plan
from fedscale.sweep.tuning_plan import TuningPlan

if TYPE_CHECKING:
    import pandas as pd

    from fedscale.records._baselines import Baselines
    from fedscale.sweep._experiment import Stages
    from fedscale.sweep.tune_runner import TuneRunner


@output.tolerate_write_errors()
def run(plan: Plan) -> int:
    """Run a planned sweep, print its results and return the exit status.

    The status is 0 on success, 130 after an interruption, and 1 if runs failed or did not finish.

    Raises:
        ConfigError: The input is invalid; no run has started.
    """
    from fedscale.sweep import _fetching

    # A benchmark may come with the results of baselines, which the module `_stored` handles.
    # `baselines` is None if the report does not show any.
    baselines = _stored.comparable(plan)
    # `plan.notes` collects the warnings and hints that are printed before the runs start.
    plan.notes += (*_stored.notes(plan, baselines), *_winner_notes(plan))
    _adjust_for_requeueing(plan)
    tuning = TuningPlan.of(plan) if plan.request.tune else None

    # Notebooks store all output, so use plain text without HTML or terminal control codes.
    terminal = False if in_notebook() else None  # With None, Rich detects the terminal itself.
    console = Console(
        soft_wrap=True, markup=False, emoji=False, force_jupyter=False, force_terminal=terminal
    )
    if plan.request.dry_run:
        dry_run.describe(plan, console, tuning)
        for note in _subset_notes(plan):
            console.print(note)
        return 0
    if plan.request.download:
        # `every` lists the configurations that a plan still has to train. A search has not chosen
        # its runs yet, so a few examples stand in for them.
        runs = list(plan.every)
        if tuning:
            runs += tuning.every
        _fetching.download(runs, console)
        return 0
    return _train_and_report(plan, tuning, baselines, console)


def _adjust_for_requeueing(plan: Plan) -> None:
    """Keep a requeued Slurm job from discarding its own results with `--fresh`.

    Each execution of the job is an `Attempt`. If an earlier attempt has already discarded the old
    results, `adjust` returns the options with `--fresh` turned off.
    """
    run_ids = plan.run_ids or [plan.base.run_id]  # A search has not chosen its runs yet.
    plan.attempt = Attempt.of(plan.folder, plan.request, run_ids)
    plan.request = plan.attempt.adjust(plan.request)


class _WinnerTests:
    """The second phase of a sweep with `--tune`, which tests the winners of the searches.

    Attributes:
        has_begun: whether the sweep has reached this phase.
    """

    def __init__(self, plan: Plan, console: Console) -> None:
        self._plan = plan
        self._console = console
        self.has_begun = False

    def train(self, runner: TuneRunner) -> Stages:
        """Yield the plan's unfinished runs in groups, which the caller trains with Ray Tune.

        The caller trains each group before it asks for the next, so all training happens while this
        generator is paused inside its `with` block.
        """
        self.has_begun = True
        with _unfinished_runs(self._plan, self._console):
            yield from runner._stages()  # The runner calls each group of runs a stage.


def _train_and_report(
    plan: Plan, tuning: TuningPlan | None, baselines: Baselines | None, console: Console
) -> int:
    """Tune if that was requested, train the planned runs and report; return the exit status."""
    from fedscale.report import _objective
    from fedscale.sweep import tune_runner, tuning_stage

    plan.check_storage()
    if plan.request.labels or plan.request.colors:
        from fedscale.report import legends

        legends.update_legend(plan.folder, plan.request.labels, plan.request.colors)
    stop = StopHandler(console)  # Its flag `requested` says that the sweep was interrupted.
    winner_tests = _WinnerTests(plan, console)
    try:
        with (
            stop.immediate(),  # In this block, Ctrl-C, SIGTERM and SIGHUP raise KeyboardInterrupt.
            plan.only_writer(),  # The results folder is locked against other sweeps.
            ExitStack() as ray_connection,  # Tuning connects to Ray on this stack, for both phases.
        ):
            # Later reports read these from the results folder: the metric that ranks the runs, the
            # baselines, and the values that the methods have inherited from earlier tuning.
            _objective.save(plan.folder, plan.ranking)
            _stored.save(plan.folder, baselines)
            _inherited.write(plan.folder, list(_inherited_values(plan)))
            plan.attempt.begin()  # A requeued job will see that this attempt has started.
            _print_notes(plan, console)
            if tuning:
                # `tune` runs the searches. If they finish with winners, it puts the winners' test
                # runs into `plan`, and trains them by means of `winner_tests.train`.
                tuning_stage.tune(tuning, plan, console, stop, ray_connection, winner_tests.train)
            else:
                with _unfinished_runs(plan, console):
                    tune_runner.execute(plan, console, stop)
    except KeyboardInterrupt:
        stop.requested = True

    # `started` has the IDs of the launched runs. With `--tune`, the validation runs start first.
    has_started = bool(tuning.started if tuning else plan.started)
    resume_command = _resume_command(plan, has_started)
    for message in _failed_search_messages(plan):
        console.print(message)
    if tuning and not winner_tests.has_begun:
        return _report_end_of_tuning(plan, tuning, stop, console, resume_command)
    return _report_end_of_runs(plan, stop, console, resume_command)


def _failed_search_messages(plan: Plan) -> list[str]:
    """Return a message for each search in which every trial failed, so that nothing was tested."""
    return plan.untested


def _print_notes(plan: Plan, console: Console) -> None:
    """Print the warnings and hints that precede the runs."""
    notes = [*_subset_notes(plan), *plan.notes, *plan.split_notes, *plan.attempt.notes]
    if notes:
        console.print("\n".join(notes))  # At once, so that a notebook shows one output.


def _report_end_of_tuning(
    plan: Plan, tuning: TuningPlan, stop: StopHandler, console: Console, resume_command: str
) -> int:
    """Report a sweep that ended before its test runs; return the exit status."""
    has_failed_search = bool(_failed_search_messages(plan))
    if has_failed_search and not stop.requested:
        return FAILED  # The failures have been printed, and resuming would not help.
    progress = _describe_progress(tuning, "validation runs")
    _report_stop(plan, progress, console, resume_command)
    return STOPPED if stop.requested else FAILED


def _report_end_of_runs(
    plan: Plan, stop: StopHandler, console: Console, resume_command: str
) -> int:
    """Report a sweep that was interrupted during its runs or finished; return the exit status."""
    if stop.requested:
        progress = _describe_progress(plan, "runs")
        _report_stop(plan, progress, console, resume_command)
        return STOPPED
    has_failed_search = bool(_failed_search_messages(plan))
    status = _report_results(plan, console, resume_command)
    return FAILED if has_failed_search else status


def _is_from_command_line(plan: Plan) -> bool:
    """Return whether the sweep was started by a typed command, and not by a call in Python."""
    return bool(plan.request.typed)


def _resume_command(plan: Plan, has_started: bool) -> str:
    """Return what the user must type or call to resume the sweep."""
    if _is_from_command_line(plan):
        # Once runs have started, `--fresh` has discarded the old results and must not be repeated.
        return build_resume_command(fresh=plan.request.fresh and not has_started)
    return "run()" if in_notebook() else "run the script again"


def _describe_progress(plan: Plan, kind: str) -> str:
    """Return a text such as "3 of 12 runs are complete", where `kind` is the word "runs".

    `plan` may also be a `TuningPlan`, which is the `Plan` of the validation runs.
    """
    completed = reading.completed_run_ids(plan.request.results, plan.sweep.name)
    num_completed = len(completed & plan.run_ids)
    return f"{num_completed} of {plan.count} {kind} are complete"


def _report_stop(plan: Plan, progress: str, console: Console, resume_command: str) -> None:
    """Print the errors so far, how far the sweep has come, and how to resume it."""
    for reason in plan.reasons.values():  # `reasons` maps the IDs of failed runs to their errors.
        console.print(reason)
    console.print(f"stopped; {progress}")
    console.print(f"resume with: {resume_command}")


def _winner_notes(plan: Plan) -> tuple[str, ...]:
    """Return lines that list the tuned values which `--from` takes from an earlier sweep."""
    winners = plan.request.winners
    if winners is None:
        return ()
    return winners.describe({*plan.sweep.methods, *plan.sweep.references})


def _inherited_values(plan: Plan) -> Iterator[_inherited.Inherited]:
    """Yield the results of earlier tuning from which the sweep's methods start.

    They come from the sweep that `--from` names, or else from the benchmark's stored baselines.
    Each item has a row's name, its source in words, and the `Selection` that describes the search.
    """
    sweep = plan.sweep
    winners = plan.request.winners  # This is None without `--from`.
    benchmark = plan.request.benchmark
    baselines = None
    # On some benchmarks, each method starts from the values that were tuned for its baseline.
    if benchmark and benchmark._starts_tuned:
        baselines = benchmark._stored()  # This loads the baselines that come with the benchmark.

    # Besides its methods, a sweep may have references, which are extra rows for comparison.
    # `references` maps the label of each to (method, overrides). Ordinary methods have no label.
    labelled_methods = [(method, "") for method in sweep.methods]
    labelled_methods += [(method, label) for label, (method, _) in sweep.references.items()]
    for method, label in labelled_methods:
        row_name = label or method
        if winners:
            source = f"the sweep {winners.name}"
            # `_algorithms` maps the name of a custom method to its definition.
            definition = sweep._algorithms.get(method, method)
            # A method has several winners if it was tuned under several conditions.
            for winner in winners.candidates(definition, label):
                yield _inherited.Inherited(row_name, source, winner.selection)
        elif baselines and method in baselines.selections:
            selection = Selection(**baselines.selections[method])
            yield _inherited.Inherited(row_name, "the benchmark", selection)


def _subset_notes(plan: Plan) -> list[str]:
    """Return the distinct notes on runs that use only a part of their dataset."""
    distinct_data = dict.fromkeys(config.data for config in plan.every)
    notes = dict.fromkeys(subset_note(data) for data in distinct_data)
    return [note for note in notes if note]


@contextmanager
def _unfinished_runs(plan: Plan, console: Console) -> Iterator[None]:
    """Reduce a plan to its unfinished runs, which the `with` block trains.

    Afterwards, their small result files are combined into larger ones. The caller must hold the
    lock on the results folder.
    """
    # The ledger manages the saved results. `pack` combines the small files, which a killed sweep
    # may have left.
    plan.ledger.pack(console)
    # `plan.grid` lists the runs to train as (configuration, label) pairs. This call removes the
    # runs that an earlier invocation has completed from it.
    plan.skip_completed(console)
    if plan.request.train:  # Otherwise, the sweep only reports completed runs.
        # With GPUs, the duration is estimated later, when it is known how many runs share a GPU.
        uses_gpus = gpu_share(plan.base.gpus_per_worker) and sessions.local_gpus()
        duration_lines = [] if uses_gpus else duration.expected(plan)
        download_lines = downloads.pending(config for config, _ in plan.grid)
        for line in (*download_lines, *duration_lines):
            console.print(line)
    try:
        yield
    finally:
        plan.ledger.pack(console)


def _report_results(plan: Plan, console: Console, resume_command: str) -> int:
    """Print a finished sweep's results table, failures and file paths; return the exit status."""
    sweep = plan.sweep
    written: list[str] = []
    try:
        runs = reading.load(plan.folder, "runs")
        if _is_from_command_line(plan):
            from fedscale.report.dispatch import report_of

            # `report` prints the sweep's table, saves its files and returns their paths.
            report = report_of(sweep.name, sweep.report)
            written += report(plan.request.results, sweep.name)
    except files.StoreError as error:  # for example, a full disk
        console.print(f"the table and figure could not be created: {error}")
        runs = plan.recorded()  # This reads the same table, but returns an empty one on failure.
    status = _report_problems(plan, runs, console, resume_command)
    # These warnings name the settings that made no difference to the results.
    no_effect = _no_effect.warnings(plan.folder, plan.run_ids)
    # `plan.findings` has the summary lines of a finished search.
    for line in dict.fromkeys([*plan.findings, *no_effect, *_transport_notes(plan)]):
        console.print(line, highlight=False)
    if tables := ", ".join(reading.tables(plan.folder)):
        console.print(f"results: {files.display_path(plan.folder)} ({tables}: Parquet)")
    for path in written:
        console.print(f"wrote:   {files.display_path(path)}")
    if _is_from_command_line(plan):
        console.print(f"next:    {qualify_commands(_next_command(plan))}")
    return status


def _transport_notes(plan: Plan) -> list[str]:
    """Return a note on runs in which optimal transport only averaged the prompts or collapsed."""
    from fedscale.report import _transport

    # `plan.every` lacks the runs whose results were reused, but the note must cover them too.
    # `plan.full_grid` has them, because it is `plan.grid` from before they were removed.
    configs = [*plan.every, *(config for config, _ in plan.full_grid)]
    if not any(isinstance(config.merge, OT) for config in configs):
        return []
    try:
        rounds = reading.load(plan.folder, "rounds", {"status": "completed"})
    except files.StoreError:  # The sweep's summary reports unreadable results.
        return []
    return _transport.notes(rounds[rounds["run_id"].isin(plan.run_ids)])


def _next_command(plan: Plan) -> str:
    """Return the command to suggest after the sweep, for the same results folder and scale.

    This is the follow-up that the sweep declares as `advice`, or else its report command.
    """
    results = files.display_path(plan.request.results)
    scale = plan.request.scale
    if not plan.sweep.advice:
        return shlex.join(["fedscale", "report", results, "--sweep", plan.sweep.name])
    flags = ""
    if results != "results":
        flags += f" --results {shlex.quote(results)}"
    if scale != "offline" and not plan.request.benchmark:
        flags += f" --scale {scale}"
    # The advice may offer several commands, as in "fedscale sweep a, or fedscale sweep b". The
    # flags are inserted after the sweep's name in each of them.
    command_start = r"fedscale sweep \w+(?= |, or |$)"
    return re.sub(command_start, lambda match: match[0] + flags, plan.sweep.advice)


def _log_path(plan: Plan, run_id: str) -> str:
    return files.display_path(files.join(plan.folder, _logs.name(run_id)))


def _report_problems(plan: Plan, runs: pd.DataFrame, console: Console, resume_command: str) -> int:
    """Print why any runs failed or did not finish, and all warnings; return the exit status."""
    # `runs` is the table of all saved runs, and `plan.run_ids` has the IDs of this sweep's runs.
    planned = runs[runs["run_id"].isin(plan.run_ids)]
    unsuccessful = planned[~planned["status"].isin(["completed", "pruned"])]
    missing = plan.run_ids - set(runs["run_id"])

    # `plan.reasons` has the errors that this process has noted, mostly by run ID. So that no error
    # is printed twice, the first two calls remove the entries of the runs that they report.
    _report_unsuccessful_runs(plan, unsuccessful, console)
    _report_missing_runs(plan, missing, console)
    for subject, reason in plan.reasons.items():
        console.print(f"{subject}: {reason}")

    # The key `ABORTED` holds an error that ended the whole sweep.
    is_incomplete = bool(missing) or ABORTED in plan.reasons
    is_unfinished = unsuccessful["status"].eq("running")
    # Runs that were stopped by storage or node failures can be resumed.
    is_resumable = unsuccessful["reason"].fillna("").str.startswith(("StoreError", "WorkerLost"))
    if is_incomplete or (is_unfinished | is_resumable).any():
        console.print(f"resume with: {resume_command}")
    _report_warnings(plan, planned, console)

    # Divergence is a result of the experiment, and not a failure of the sweep.
    has_failed_run = unsuccessful["status"].ne("diverged").any()
    return FAILED if is_incomplete or has_failed_run else 0


def _report_unsuccessful_runs(plan: Plan, unsuccessful: pd.DataFrame, console: Console) -> None:
    """Print each run's status, reason and log file, and then where the other runs' logs are.

    The reasons of these runs are removed from `plan.reasons`.
    """
    logged = _logs.logged_runs(plan.folder) & plan.run_ids
    for _, row in unsuccessful.iterrows():
        run_id = row["run_id"]
        # A reason may be saved with the run's results, noted by this process, or both.
        noted_reason = plan.reasons.pop(run_id, "")
        reason = row["reason"] or noted_reason
        # `NO_TERMINAL` is the error of a run that called `breakpoint()` or `input()`. Its noted
        # reason is preferred, because it includes the command that repeats the run alone.
        if NO_TERMINAL in noted_reason:
            reason = noted_reason
        status = row["status"].replace("running", "unfinished")
        line = f"{run_id}: {status}"
        if reason:
            line += f": {reason}"
        console.print(line)
        if run_id in logged:
            console.print(f"  log: {_log_path(plan, run_id)}")

    if other_logged := sorted(logged - set(unsuccessful["run_id"])):
        line = f"printed output: {_log_path(plan, other_logged[0])}"
        if len(other_logged) > 1:
            line += f" and {len(other_logged) - 1} more in that folder"
        console.print(line)


def _report_missing_runs(plan: Plan, missing: set[str], console: Console) -> None:
    """Print why the runs with these IDs saved nothing, and remove them from `plan.reasons`."""
    for run_id in sorted(missing):
        reason = plan.reasons.pop(run_id, "") or "not started"
        console.print(f"{run_id}: {reason}")


def _report_warnings(plan: Plan, planned: pd.DataFrame, console: Console) -> None:
    """Print each distinct warning in the table `planned`, with the number of runs that have it."""
    # `omit_reported` removes the warnings about the dataset, which were printed before training.
    warnings = [omit_reported(text) for text in planned["warnings"].dropna()]
    counts = Counter(warning for warning in warnings if warning)
    for warning, count in sorted(counts.items()):
        console.print(f"warning: {count} of {len(plan.run_ids)} runs: {warning}")
