"""Find out which runs of a sweep still need training, and tell the user what they will cost."""

from __future__ import annotations

from rich.console import Console

from fedscale.cluster import sessions
from fedscale.config import gpu_share
from fedscale.sweep.estimates import computing, downloads, duration
from fedscale.sweep.execution import failed_trials
from fedscale.sweep.planning.plan import Plan


def select(plan: Plan, console: Console) -> None:
    """Remove the completed runs from a plan, and print the others' downloads and duration.

    The caller must hold the lock on the results folder.
    """
    if plan.request.train:
        plan.ledger.set_aside_damaged(console)
    plan.ledger.pack(console)  # This combines the small result files that a killed sweep has left.
    plan.skip_completed(console)
    if not plan.request.train:  # With `--no-train`, the sweep only reports completed runs.
        return
    if plan.space:
        failed_trials.reopen_search(plan, console)
    # With GPUs, the duration is estimated later, when it is known how many runs share a GPU.
    uses_gpus = gpu_share(plan.base.gpus_per_worker) and sessions.local_gpus()
    duration_lines = [] if uses_gpus else duration.expected(plan)
    work = computing.remaining_work(plan, plan._grid_runs)
    download_lines = downloads.pending(wave.example for wave in work)
    for line in (*duration_lines, *computing.describe(work), *download_lines):
        console.print(line, highlight=False)
