"""Take over the results of earlier invocations and of other sweeps, and tell the user about it.

`Plan.skip_completed` and `Plan.clear` call these functions. The `Ledger` does the work on the
files. An argument `recorded` is the table `runs` of the sweep's folder, with one row per saved run.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from rich.console import Console

from fedscale.config import RunConfig
from fedscale.store.history import preferred
from fedscale.store.io import files
from fedscale.sweep.output.counting import counted
from fedscale.sweep.planning import reuse
from fedscale.sweep.planning.ledger import Ledger
from fedscale.sweep.planning.request import Request

if TYPE_CHECKING:
    import pandas as pd


def copy_from_other_sweeps(
    ledger: Ledger,
    runs: list[RunConfig],
    labels: Mapping[str, str],
    request: Request,
    console: Console,
) -> set[str]:
    """Copy what other sweeps have of `runs`, and return the IDs of the runs that are now complete.

    `labels` has the display names of baselines, by run ID.
    """
    place = files.display_path(request.results)
    only_reports = not request.train  # `--no-train` only reports saved results.
    # A run that this sweep has started is normally not copied, because it will resume. Without
    # training, it cannot resume, so `replace` lets the completed copy take its place.
    completed_ids = ledger.copy(runs, labels, replace=only_reports)
    if completed_ids:
        console.print(f"{len(completed_ids)} runs were copied from other sweeps in {place}")

    incomplete = [run for run in runs if run.run_id not in completed_ids]
    if only_reports:  # Reports also show the runs that have diverged.
        ledger._copy_incomplete(incomplete, labels, ended=["diverged"])
    elif count := ledger._copy_incomplete(incomplete, labels):
        console.print(f"{count} runs resume from the checkpoints of other sweeps in {place}")
    return completed_ids


def prefer_planned_versions(folder: str, runs: list[RunConfig], recorded: pd.DataFrame) -> None:
    """Make tables show the planned `runs` if the folder has several versions of them.

    The folder gains another version of a run when the user edits a custom component or changes
    how often, or on how many samples, the run is evaluated. `fedscale.load` shows only one.
    """
    evaluation_settings = recorded.filter(["eval_every", "data.eval_size"])
    has_mixed_evaluation = (evaluation_settings.nunique() > 1).any()
    # Only these runs can have several versions. `own_parts` are a run's custom components.
    versioned = [run for run in runs if has_mixed_evaluation or run.own_parts]
    # `counted` yields the same runs, and shows the progress.
    configs = (run.json_text() for run in counted(versioned, "recording versions"))
    # This saves the runs' code hashes and evaluation settings as the version to show.
    preferred.prefer_code(folder, configs)


def report_reused(
    reused_ids: frozenset[str],
    num_planned: int,
    folder: str,
    request: Request,
    recorded: pd.DataFrame,
    console: Console,
) -> None:
    """Print how many runs are reused, and whether other package versions have computed them."""
    if not reused_ids:
        return
    is_from_command_line = request.typed
    fresh_option = "--fresh" if is_from_command_line else "run(fresh=True)"
    console.print(
        f"{len(reused_ids)} of {num_planned} runs are complete in "
        f"{files.display_path(folder)} and are reused ({fresh_option} reruns them)"
    )
    for line in reuse.describe_other_versions(recorded[recorded["run_id"].isin(reused_ids)]):
        console.print(line)


def report_extended(num_extended: int, restarts: Mapping[str, int], console: Console) -> None:
    """Print how many runs continue a shorter run.

    `restarts` counts the runs that have a shorter run but cannot continue it, by reason.
    """
    if num_extended:
        console.print(f"{num_extended} runs resume from the checkpoints of shorter runs")
    for reason, count in restarts.items():
        console.print(
            f"{count} runs start from round 1 instead of continuing shorter runs, because "
            f"{reason}; the shorter runs stay stored",
            highlight=False,
            markup=False,
        )
