"""Print why the runs of a finished sweep failed or did not finish, and their warnings.

An error is known from two places. A run saves it in the column "reason" of the table `runs`, if it
can. The sweep's own process also notes errors in `plan.reasons`, including those of runs that could
save nothing. `report` combines the two, and prints each error once.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from typing import TYPE_CHECKING, NamedTuple

from rich.console import Console

from fedscale.data.custom.loading import omit_reported
from fedscale.placement._unattended import NO_TERMINAL
from fedscale.records import _logs, files
from fedscale.sweep._output import table_runs
from fedscale.sweep.options import FAILED
from fedscale.sweep.plan import ABORTED, Plan

if TYPE_CHECKING:
    import pandas as pd

MAX_LISTED = 20
"""If more runs than this were never started, only their number is printed."""


def report(plan: Plan, runs: pd.DataFrame, console: Console, resume_command: str) -> int:
    """Print the failures and warnings of the runs in a sweep's table, and return the exit status.

    `runs` has all runs in the results folder. Only the planned ones determine the status.
    """
    shown = runs[runs["run_id"].isin(table_runs.run_ids(plan))]
    listed = shown[~shown["status"].isin(["completed", "pruned"])]
    unsuccessful = listed[listed["run_id"].isin(plan.run_ids)]
    missing_ids = plan.run_ids - set(runs["run_id"])
    errors = _divide_errors(plan.reasons, run_ids=missing_ids | set(unsuccessful["run_id"]))

    _report_unsuccessful_runs(plan, listed, errors.by_run_id, console)
    never_started = missing_ids - errors.by_run_id.keys()
    is_abridged = len(never_started) > MAX_LISTED
    if is_abridged:
        console.print(f"{len(never_started):,} runs were not started")
    for run_id in sorted(missing_ids - never_started if is_abridged else missing_ids):
        reason = errors.by_run_id.get(run_id) or "not started"
        console.print(f"{run_id}: {reason}")
    for subject, reason in errors.others.items():
        console.print(f"{subject}: {reason}")

    is_incomplete = bool(missing_ids) or errors.has_aborted_sweep
    if is_incomplete or _has_resumable_run(unsuccessful):
        console.print(f"resume with: {resume_command}")
    _report_warnings(shown, console)

    # Divergence is a result of the experiment, and not a failure of the sweep.
    has_failed_run = unsuccessful["status"].ne("diverged").any()
    return FAILED if is_incomplete or has_failed_run else 0


class _NotedErrors(NamedTuple):
    """The errors that the sweep's process has noted, divided by where they are printed."""

    by_run_id: dict[str, str]
    """The errors of the unsuccessful and missing runs, each of which has a line of its own."""
    others: dict[str, str]
    """The remaining errors by subject, as in {"the sweep ended early": "No space left"}."""
    has_aborted_sweep: bool


def _divide_errors(reasons: Mapping[str, str], run_ids: set[str]) -> _NotedErrors:
    """Separate the errors of the runs in `run_ids` from all others."""
    return _NotedErrors(
        by_run_id={key: reason for key, reason in reasons.items() if key in run_ids},
        others={key: reason for key, reason in reasons.items() if key not in run_ids},
        has_aborted_sweep=ABORTED in reasons,
    )


def _report_unsuccessful_runs(
    plan: Plan, unsuccessful: pd.DataFrame, noted_reasons: Mapping[str, str], console: Console
) -> None:
    """Print each run's status, reason and log file, and then where the other runs' logs are."""
    logged = _logs.logged_runs(plan.folder)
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
    return files.display_path(files.join(plan.folder, _logs.name(run_id)))


def _has_resumable_run(unsuccessful: pd.DataFrame) -> bool:
    """Return whether a run is unfinished, or was stopped by a storage or node failure."""
    is_unfinished = unsuccessful["status"].eq("running")
    was_cut_off = unsuccessful["reason"].fillna("").str.startswith(("StoreError", "WorkerLost"))
    return bool((is_unfinished | was_cut_off).any())


def _report_warnings(runs: pd.DataFrame, console: Console) -> None:
    """Print each distinct warning of the `runs`, with the number of runs that have it."""
    # `omit_reported` removes the warnings about the dataset, which were printed before training.
    warnings = [omit_reported(text) for text in runs["warnings"].dropna()]
    counts = Counter(warning for warning in warnings if warning)
    for warning, count in sorted(counts.items()):
        console.print(f"warning: {count} of {len(runs)} runs: {warning}")
