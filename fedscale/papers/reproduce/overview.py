"""Print the tables and figures of a paper with their cost and status.

An `Item` is one table or figure, with the paper's `claims` about it. `Results` holds the `values`
of the completed runs by run ID, and the `experiments`, which list the runs that each item needs.
`judge_all` says whether the results support a claim.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rich.table import Table

from fedscale.config import RunConfig
from fedscale.core.durations import format_duration
from fedscale.papers.declaration import Item
from fedscale.papers.report.experiments import Experiments
from fedscale.papers.report.results import Results
from fedscale.papers.report.verdicts import judge_all
from fedscale.sweep.estimates import operations


def table(
    results: Results, items: Sequence[Item], hardware: operations.Hardware, workers: int
) -> Table:
    """Return one row per item, and a total in which shared runs count once."""
    experiments = results.experiments
    paper = experiments.paper
    title = f"{paper.name}: {paper.title} ({paper.source}) at scale {experiments.scale}"
    is_measured = experiments.reduction and experiments.reduction.run_seconds
    basis = "as measured on an AMD EPYC" if is_measured else hardware.assumption
    shown = Table(
        *("item", "content", "complete runs", "time left", "claims"),
        title=title,
        caption=f"Rough times on {hardware}, {basis}.",
        title_justify="left",
        caption_justify="left",
        box=None,
        pad_edge=False,
    )

    def progress(selected: Sequence[Item]) -> tuple[str, str]:
        """Return the cells "complete runs" and "time left" of these items together."""
        run_ids = experiments.runs(selected).keys()
        complete = run_ids & results.values.keys()
        left = seconds_left(results, selected, hardware, workers)
        time_left = "unknown" if left is None else format_duration(left)
        return f"{len(complete)} of {len(run_ids)}", time_left

    verdicts = [
        (item.name, verdict)
        for item, claim, verdict in judge_all(results, items)
        if not claim.is_ours
    ]
    for item in items:
        decided = [verdict.is_decided for name, verdict in verdicts if name == item.name]
        claims = f"{sum(decided)} of {len(decided)} decided" if decided else ""
        shown.add_row(item.name, item.caption, *progress([item]), claims)
    if len(items) > 1:
        shown.add_row("total", "shared runs count once", *progress(items), style="bold")
    return shown


def seconds_left(
    results: Results, items: Sequence[Item], hardware: operations.Hardware, workers: int
) -> float | None:
    """Estimate the wall time of the items' runs that are not complete."""
    return estimate_seconds(results.experiments, results.pending(items), hardware, workers)


def estimate_seconds(
    experiments: Experiments,
    runs: Iterable[RunConfig],
    hardware: operations.Hardware,
    workers: int = 1,
) -> float | None:
    """Return the wall time of a paper's runs, or None if a model has an unknown cost."""
    runs = list(runs)
    reduction = experiments.reduction
    if reduction and reduction.run_seconds:  # These runs are too small to count their operations.
        return len(runs) * reduction.run_seconds / hardware.count
    return operations.wall_seconds(runs, hardware, workers)
