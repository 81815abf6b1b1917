"""Run a planned sweep, print its report and determine the exit status."""

from __future__ import annotations

import shlex
from typing import TYPE_CHECKING

from rich.console import Console

from fedscale.placement import output
from fedscale.placement.output import in_notebook
from fedscale.records import files, reading
from fedscale.sweep import downloads, dry_run, duration
from fedscale.sweep.interrupt import STOPPED, StopHandler, build_resume_command, qualify_commands
from fedscale.sweep.plan import ABORTED, Plan

if TYPE_CHECKING:
    import pandas as pd


@output.tolerate_write_errors()
def run(plan: Plan) -> int:
    """Execute a plan; return 0 on success, 130 if interrupted, 1 if runs failed or are unfinished.

    Raises:
        ConfigError: The input is invalid; no run has started.
    """
    from fedscale.sweep import tune_runner

    # Notebooks store all output, so use plain text without HTML or terminal control codes.
    terminal = False if in_notebook() else None
    console = Console(
        soft_wrap=True, markup=False, emoji=False, force_jupyter=False, force_terminal=terminal
    )
    if plan.request.dry_run:
        dry_run.describe(plan, console)
        return 0
    plan.check_storage()
    if plan.request.labels or plan.request.colors:
        from fedscale.report import legends

        legends.update_legend(plan.folder, plan.request.labels, plan.request.colors)
    stop = StopHandler(console)
    try:
        with stop.immediate(), plan.only_writer():
            for note in plan.notes:
                console.print(note)
            plan.ledger.pack(console)  # files left by a killed sweep
            plan.skip_completed(console)
            for line in (*downloads.pending(run for run, _ in plan.grid), *duration.expected(plan)):
                console.print(line)
            try:
                tune_runner.execute(plan, console, stop)
            finally:
                plan.ledger.pack(console)
    except KeyboardInterrupt:
        stop.requested = True
    again = "run()" if in_notebook() else "run the script again"
    resume_command = (
        build_resume_command(plan.request.fresh and not plan.started)
        if plan.request.typed
        else again
    )
    if stop.requested:
        done = len(reading.completed_run_ids(plan.request.results, plan.sweep.name) & plan.run_ids)
        for reason in plan.reasons.values():
            console.print(reason)
        console.print(f"stopped; {done} of {plan.count} runs are complete")
        console.print(f"resume with: {resume_command}")
        return STOPPED
    return _finish(plan, console, resume_command)


def _finish(plan: Plan, console: Console, resume_command: str) -> int:
    """Print the report, failures, output paths and a next command; return the exit status."""
    sweep, results, written = plan.sweep, plan.request.results, list[str]()
    try:
        runs = reading.load(plan.folder, "runs")
        if plan.request.typed:
            from fedscale.report.dispatch import report_of

            written += report_of(sweep.name, sweep.report)(results, sweep.name)
    except files.StoreError as error:  # for example, a full disk
        console.print(f"the table and figure could not be created: {error}")
        runs = plan.recorded()
    status = _report_problems(plan, runs, console, resume_command)
    for line in plan.findings:
        console.print(line, highlight=False)
    if tables := ", ".join(reading.tables(plan.folder)):
        console.print(f"results: {files.display_path(plan.folder)} ({tables}: Parquet)")
    for path in written:
        console.print(f"wrote:   {files.display_path(path)}")
    if plan.request.typed:
        again = shlex.join(
            ["fedscale", "report", files.display_path(results), "--sweep", sweep.name]
        )
        console.print(f"next:    {qualify_commands(sweep.advice or again)}")
    return status


def _report_problems(plan: Plan, runs: pd.DataFrame, console: Console, resume_command: str) -> int:
    """Print the unfinished runs with their reasons, and all warnings; return the exit status."""
    unsuccessful = runs[
        ~runs["status"].isin(["completed", "pruned"]) & runs["run_id"].isin(plan.run_ids)
    ]
    for _, row in unsuccessful.iterrows():
        noted = plan.reasons.pop(row["run_id"], "")
        reason = row["reason"] or noted
        status = row["status"].replace("running", "unfinished")
        console.print(f"{row['run_id']}: {status}{': ' if reason else ''}{reason}")
    missing = plan.run_ids - set(runs["run_id"])
    for name in sorted(missing):
        console.print(f"{name}: {plan.reasons.pop(name, '') or 'not started'}")
    for name, reason in plan.reasons.items():
        console.print(f"{name}: {reason}")
    # Runs that were stopped by storage or node failures can be resumed.
    resumable = unsuccessful["reason"].fillna("").str.startswith(("StoreError", "WorkerLost"))
    early = ABORTED in plan.reasons
    if missing or early or (unsuccessful["status"].eq("running") | resumable).any():
        console.print(f"resume with: {resume_command}")
    warned = runs[runs["run_id"].isin(plan.run_ids) & runs["warnings"].fillna("").ne("")]
    for warning, group in warned.groupby("warnings"):
        console.print(f"warning: {len(group)} of {len(plan.run_ids)} runs: {warning}")
    return 1 if missing or early or unsuccessful["status"].ne("diverged").any() else 0
