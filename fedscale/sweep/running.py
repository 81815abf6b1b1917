"""From what is asked of a sweep to its records, its report and an exit status."""

from __future__ import annotations

import shlex
import sys
from typing import TYPE_CHECKING

from rich.console import Console

from fedscale.placement import output
from fedscale.records import files, reading
from fedscale.sweep import downloads, duration
from fedscale.sweep.interrupt import STOPPED, Stop, same_command, typed
from fedscale.sweep.plan import EARLY, Plan

if TYPE_CHECKING:
    import pandas as pd


@output.steady()
def run(plan: Plan) -> int:
    """Make a plan's runs; return the process's exit status: 0, 130 if stopped, 1 when runs failed
    or did not come to their end.

    Raises:
        ConfigError: bad input, before anything starts.
    """
    from fedscale.sweep import tune_runner

    # A notebook keeps all that is written: no block of HTML per line, no line that is rewritten.
    terminal = False if in_notebook() else None
    console = Console(
        soft_wrap=True, markup=False, emoji=False, force_jupyter=False, force_terminal=terminal
    )
    if plan.request.dry_run:
        plan.describe(console)
        return 0
    plan.check_storage()
    if plan.request.labels or plan.request.colors:
        from fedscale.report import legends

        legends.give(plan.folder, plan.request.labels, plan.request.colors)
    stop = Stop(console)
    try:
        with stop.at_once(), plan.only_writer():
            for note in plan.notes:
                console.print(note)
            plan.ledger.pack(console)  # what a sweep that was killed left
            plan.skip_completed(console)
            for line in (*downloads.pending(run for run, _ in plan.grid), *duration.expected(plan)):
                console.print(line)
            try:
                tune_runner.execute(plan, console, stop)
            finally:
                plan.ledger.pack(console)
    except KeyboardInterrupt:
        stop.asked = True
    again = "run()" if in_notebook() else "run the script again"
    go_on = same_command(plan.request.fresh and not plan.started) if plan.request.typed else again
    if stop.asked:
        done = len(reading.completed(plan.request.results, plan.sweep.name) & plan.run_ids)
        for why in plan.reasons.values():
            console.print(why)
        console.print(f"stopped; {done} of {plan.count} runs are complete")
        console.print(f"go on with: {go_on}")
        return STOPPED
    return _finish(plan, console, go_on)


def in_notebook() -> bool:
    """Whether this process is the kernel of a notebook."""
    shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
    return getattr(shell, "kernel", None) is not None


def _finish(plan: Plan, console: Console, go_on: str) -> int:
    """Print the table, draw the figure, say where things are and what to type next."""
    sweep, results, written = plan.sweep, plan.request.results, list[str]()
    try:
        runs = reading.load(plan.folder, "runs")
        if plan.request.typed:
            from fedscale.report.reports import report_of

            written += report_of(sweep.name, sweep.report)(results, sweep.name)
    except files.StoreError as error:  # a full disk, say
        console.print(f"no table or figure: {error}")
        runs = plan.recorded()
    status = _tell_problems(plan, runs, console, go_on)
    for line in plan.found:
        console.print(line, highlight=False)
    if tables := ", ".join(reading.tables(plan.folder)):
        console.print(f"records: {files.shown(plan.folder)} ({tables}: Parquet)")
    for path in written:
        console.print(f"wrote:   {files.shown(path)}")
    if plan.request.typed:
        again = shlex.join(["fedscale", "report", files.shown(results), "--sweep", sweep.name])
        console.print(f"next:    {typed(sweep.advice or again)}")
    return status


def _tell_problems(plan: Plan, runs: pd.DataFrame, console: Console, go_on: str) -> int:
    """Say which runs did not come to their end, and why; return the exit status."""
    bad = runs[~runs["status"].isin(["completed", "pruned"]) & runs["run_id"].isin(plan.run_ids)]
    for _, row in bad.iterrows():
        noted = plan.reasons.pop(row["run_id"], "")
        reason = row["reason"] or noted
        status = row["status"].replace("running", "unfinished")
        console.print(f"{row['run_id']}: {status}{': ' if reason else ''}{reason}")
    missing = plan.run_ids - set(runs["run_id"])
    for name in sorted(missing):
        console.print(f"{name}: {plan.reasons.pop(name, '') or 'not started'}")
    for name, reason in plan.reasons.items():
        console.print(f"{name}: {reason}")
    # By a disk or by machines, not by the run itself: it can go on.
    cut = bad["reason"].fillna("").str.startswith(("StoreError", "WorkerLost"))
    early = EARLY in plan.reasons
    if missing or early or (bad["status"].eq("running") | cut).any():
        console.print(f"go on with: {go_on}")
    warned = runs[runs["run_id"].isin(plan.run_ids) & runs["warnings"].fillna("").ne("")]
    for warning, group in warned.groupby("warnings"):
        console.print(f"warning: {len(group)} of {len(plan.run_ids)} runs: {warning}")
    return 1 if missing or early or bad["status"].ne("diverged").any() else 0
