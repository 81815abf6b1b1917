"""Print a sweep's summary table in the terminal, without its irrelevant columns."""

from __future__ import annotations

from dataclasses import replace

from rich.console import Console

from fedscale.report.summary.column_names import with_std
from fedscale.report.summary.layout import summary_table
from fedscale.report.summary.model import SweepSummary
from fedscale.report.table import fitting
from fedscale.store.searches.baselines import STORED
from fedscale.tasks import measures

_ALWAYS_RELEVANT = (measures.ATTACK_SUCCESS_RATE, "privacy_epsilon", "sim_seconds")
"""Metrics that describe the experiment, so they matter even if some methods lack them."""


def print_comparison(console: Console, summary: SweepSummary, title: str) -> None:
    """Print a sweep's table, unless it is empty."""
    if not summary.rows.empty:
        summary = _without_irrelevant_metrics(summary)
    fitting.print_table(console, summary_table(summary, title, console.width))


def _without_irrelevant_metrics(summary: SweepSummary) -> SweepSummary:
    """Drop the metrics that are empty, or that only some swept methods record."""
    table = summary.rows
    # The swept rows that have a result decide what is relevant.
    has_completed_run = table["runs"] > 0
    swept = table[~table["reference"] & has_completed_run]
    # The column `STORED` marks the results that come with a benchmark. They have few metrics, and
    # must not hide those of the user's own runs.
    if STORED in table:
        swept = swept[~swept[STORED]]

    def is_relevant(metric: str) -> bool:
        if table[metric].isna().all():
            return False
        is_recorded_by_method = swept[metric].notna().groupby(swept["name"]).any()
        return metric in _ALWAYS_RELEVANT or bool(is_recorded_by_method.all())

    dropped = [metric for metric in summary.extra_metrics if not is_relevant(metric)]
    rows = table.drop(columns=with_std(dropped))
    # The consensus error is always 0 if the clients share the server's model.
    if rows["consensus_error"].fillna(0).eq(0).all():
        rows["consensus_error"] = float("nan")
    local_scores = rows[[f"{score}_own" for score in summary.scores]]
    return replace(
        summary,
        rows=rows,
        extra_metrics=[metric for metric in summary.extra_metrics if metric not in dropped],
        shows_local=bool(local_scores.notna().to_numpy().any()),
    )
