"""Print the end of a sweep: its results or, if it was cut short, how to resume it."""

from __future__ import annotations

import re
import shlex

from rich.console import Console

from fedscale.cluster.output import in_notebook
from fedscale.report.written import one_line
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.snapshot import runs_and_rounds
from fedscale.sweep.execution.interrupt import build_resume_command, qualify_commands
from fedscale.sweep.output import confirmation, failures, no_effect, table_runs
from fedscale.sweep.planning.plan import Plan


def report_results(plan: Plan, console: Console, resume_command: str) -> int:
    """Print a finished sweep's results table, failures and file paths; return the exit status."""
    from fedscale.report.table.fitting import legends_last

    with legends_last(console):
        status, written = _print_findings(plan, console, resume_command)
        for line in _remarks_on_results(plan):
            console.print(line, highlight=False)
    folder = files.display_path(plan.folder)
    if tables := reading.tables(plan.folder):
        figures = f", {one_line(written)}" if written else ""
        # pandas would stack the tables if it read the sweep's folder itself.
        rounds = files.display_path(files.join(plan.folder, "rounds"))
        console.print(  # At once, so that a notebook shows one output.
            f"results: {folder} ({', '.join(tables)}: Parquet){figures}\n"
            f"pandas:  fs.load({folder!r}, 'final') or pd.read_parquet({rounds!r})"
        )
    elif written:  # The runs have not been packed into the tables' folders.
        console.print(f"results: {folder} (Parquet), {one_line(written)}")
    # A search has already named its next step, the confirmation of its best trial.
    if _is_from_command_line(plan) and (_follow_up(plan) or not confirmation.advice(plan)):
        console.print(f"next:    {qualify_commands(_next_command(plan))}")
    return status


def _print_findings(plan: Plan, console: Console, resume_command: str) -> tuple[int, list[str]]:
    """Print the table and the failed runs; return the exit status and written paths."""
    sweep = plan.sweep
    written: list[str] = []
    try:
        if _is_from_command_line(plan):
            from fedscale.report.dispatch import report_of

            # `report` prints the sweep's table, saves its files and returns their paths.
            report = report_of(sweep.name, sweep.report)
            written += report(plan.request.results, sweep.name)
        runs = reading.load(plan.folder, "runs")
    except files.StoreError as error:  # for example, a full disk
        console.print(f"the table and figure could not be created: {error}")
        runs = plan.recorded()  # This reads the same table, but returns an empty one on failure.
    if not runs.empty:
        runs = runs[~runs["run_id"].isin(list(plan.ledger.invalidated))]
    status = failures.report(plan, runs, console, resume_command)
    return status, written


def _remarks_on_results(plan: Plan) -> list[str]:
    """Return the distinct lines on what the searches have found, and on suspicious results."""
    shown_ids = table_runs.run_ids(plan)
    findings = [*plan.findings, *confirmation.advice(plan)]
    # These warnings name the settings that made no difference to the results.
    warnings = no_effect.warnings(plan.folder, shown_ids)
    return list(dict.fromkeys([*findings, *warnings, *_transport_notes(plan, shown_ids)]))


def _transport_notes(plan: Plan, shown_ids: set[str]) -> list[str]:
    """Return a note on runs in which optimal transport only averaged the prompts or collapsed."""
    from fedscale.report.notes import transport
    from fedscale.report.tables import varying_keys

    runs = plan.recorded()
    runs = runs[runs["run_id"].isin(shown_ids)]
    if "merge.epsilon" not in runs:
        return []
    possible_causes = dict.fromkeys(
        ["merge.epsilon", "merge.lam", "merge.name", *plan.sweep.axes, *varying_keys(runs)]
    )
    try:
        _, rounds = runs_and_rounds(plan.folder, [*possible_causes])
    except files.StoreError:  # The sweep's summary reports unreadable results.
        return []
    is_used = rounds["run_id"].isin(shown_ids) & (rounds["status"] == "completed")
    return transport.notes(rounds[is_used])


def _next_command(plan: Plan) -> str:
    """Return the command to suggest after the sweep, for the same results folder and scale.

    This is the sweep's `_follow_up`, or else its report command.
    """
    results = files.display_path(plan.request.results)
    scale = plan.request.scale
    if not _follow_up(plan):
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


def _follow_up(plan: Plan) -> str:
    """Return the sweep's `advice`, unless it would train without the command line's settings."""
    request = plan.request
    advice = plan.sweep.advice
    trains = re.search(r"\bfedscale (sweep|run) |\bsweeps/\w+\.py", advice)
    has_typed_settings = request.overrides or request.ranges or request._typed_axes
    has_other_experiment = request.benchmark or request.winners or request._is_selection
    return "" if trains and (has_typed_settings or has_other_experiment) else advice


def describe_progress(plan: Plan, noun: str) -> str:
    """Return a text such as "3 of 12 runs are complete", where `noun` is "runs"."""
    completed = reading.completed_run_ids(plan.request.results, plan.sweep.name)
    num_completed = len((completed & plan.run_ids) - plan.ledger.awaiting_replacement())
    return f"{num_completed} of {plan.count} {noun} are complete"


def report_stop(plan: Plan, progress: str, console: Console, resume_command: str) -> None:
    """Print the errors so far, how far the sweep has come, and how to resume it."""
    for error in plan.reasons.values():
        console.print(error)
    console.print(f"stopped; {progress}")
    failures.report_outdated(plan, console)
    console.print(f"resume with: {resume_command}")


def how_to_resume(plan: Plan, has_started: bool) -> str:
    """Return what the user must type or call to resume the sweep."""
    if _is_from_command_line(plan):
        # Once runs have started, `--fresh` has marked the old results and must not be repeated.
        return build_resume_command(fresh=plan.request.fresh and not has_started)
    return "run()" if in_notebook() else "run the script again"


def _is_from_command_line(plan: Plan) -> bool:
    """Return whether the sweep was started by a typed command, and not by a call in Python."""
    return bool(plan.request.typed)
