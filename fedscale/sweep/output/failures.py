"""Print why the runs of a finished sweep failed or did not finish, and their warnings.

An error is known from two places. A run saves it in the column "reason" of the table `runs`, if it
can. The sweep's own process also notes errors in `plan.reasons`, including those of runs that could
save nothing. `report` combines the two, and prints each error once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING

from rich.console import Console

from fedscale.cluster.unattended import NO_TERMINAL
from fedscale.data.custom.loading import omit_reported
from fedscale.store.io import files, logs
from fedscale.sweep.options import FAILED
from fedscale.sweep.output import table_runs
from fedscale.sweep.planning.plan import ABORTED, Plan

if TYPE_CHECKING:
    import pandas as pd

MAX_LISTED = 20
"""If more runs than this were never started, only their number is printed."""


def report(plan: Plan, runs: pd.DataFrame, console: Console, resume_command: str) -> int:
    """Print the failures and warnings of the runs in a sweep's table, and return the exit status.

    `runs` has all runs in the results folder. Only the planned ones determine the status.
    """
    if plan.request.train:
        runs = plan.ledger.with_replacements(runs)
    shown = runs[runs["run_id"].isin(table_runs.run_ids(plan))]
    listed = shown[~shown["status"].isin(["completed", "pruned"])]
    unsuccessful = listed[listed["run_id"].isin(plan.run_ids)]
    missing_ids = plan.run_ids - set(runs["run_id"])
    # Each of these runs has a line of its own, which includes its error.
    reported_ids = missing_ids | set(unsuccessful["run_id"])
    noted_reasons = {key: reason for key, reason in plan.reasons.items() if key in reported_ids}

    _report_unsuccessful_runs(plan, listed, noted_reasons, console)
    never_started = missing_ids - noted_reasons.keys()
    is_abridged = len(never_started) > MAX_LISTED
    if is_abridged:
        console.print(f"{len(never_started):,} runs were not started")
    for run_id in sorted(missing_ids - never_started if is_abridged else missing_ids):
        reason = noted_reasons.get(run_id) or "not started"
        console.print(f"{run_id}: {reason}")
    for subject, reason in plan.reasons.items():
        if subject not in reported_ids:
            console.print(f"{subject}: {reason}")

    report_outdated(plan, console)
    is_incomplete = bool(missing_ids) or ABORTED in plan.reasons
    if is_incomplete or _has_resumable_run(unsuccessful):
        console.print(f"resume with: {resume_command}")
    _report_warnings(shown, console)

    # Divergence is a result of the experiment, and a stop is the user's choice.
    has_failed_run = not unsuccessful["status"].isin(["diverged", "stopped"]).all()
    return FAILED if is_incomplete or has_failed_run else 0


def report_outdated(plan: Plan, console: Console) -> None:
    """Say how many planned runs still show the results that `--fresh` is to replace."""
    with suppress(files.StoreError):  # The summary reports unreadable results.
        if count := len(plan.ledger.awaiting_replacement() & plan.run_ids):
            console.print(f"{count} runs keep their earlier results until they are replaced")


def _report_unsuccessful_runs(
    plan: Plan, unsuccessful: pd.DataFrame, noted_reasons: Mapping[str, str], console: Console
) -> None:
    """Print each run's status, reason and log file, and then where the other runs' logs are."""
    logged = logs.logged_runs(plan.folder)
    for _, row in unsuccessful.iterrows():
        run_id = row["run_id"]
        noted_reason = noted_reasons.get(run_id, "")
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

    if other_logged := sorted((logged & plan.run_ids) - set(unsuccessful["run_id"])):
        line = f"printed output: {_log_path(plan, other_logged[0])}"
        if len(other_logged) > 1:
            line += f" and {len(other_logged) - 1} more in that folder"
        console.print(line)


def _log_path(plan: Plan, run_id: str) -> str:
    return files.display_path(files.join(plan.folder, logs.name(run_id)))


def _has_resumable_run(unsuccessful: pd.DataFrame) -> bool:
    """Return whether a run is unfinished or stopped, or has lost its store or node."""
    is_unfinished = unsuccessful["status"].isin(["running", "stopped"])
    was_cut_off = unsuccessful["reason"].fillna("").str.startswith(("StoreError", "WorkerLost"))
    return bool((is_unfinished | was_cut_off).any())


def _report_warnings(runs: pd.DataFrame, console: Console) -> None:
    """Print each distinct warning of the `runs`, with the number of runs that have it."""
    # `omit_reported` removes the warnings about the dataset, which were printed before training.
    warnings = [omit_reported(text) for text in runs["warnings"].dropna()]
    counts = Counter(warning for warning in warnings if warning)
    for warning, count in sorted(counts.items()):
        console.print(f"warning: {count} of {len(runs)} runs: {warning}")
