"""Print a sweep's summary table in the terminal.

Before printing, this module puts the best rows first, drops irrelevant columns, and spells the
methods as their papers do, such as "FedAvg" for "fedavg". The saved files and the HTML report do
not get these changes.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pandas as pd
from rich.console import Console

from fedscale.records._baselines import STORED
from fedscale.report import differences
from fedscale.report._export.citations import method_title
from fedscale.report._summary import _note_columns
from fedscale.report._summary._column_names import with_std
from fedscale.report._summary._layout import summary_table
from fedscale.report._summary._model import SweepSummary
from fedscale.report._table import _fitting
from fedscale.report.tables import format_value
from fedscale.tasks import measures

_ALWAYS_RELEVANT = (measures.ATTACK_SUCCESS_RATE, "privacy_epsilon", "sim_seconds")
"""Metrics that describe the experiment, so they matter even if some methods lack them."""


def print_comparison(
    console: Console, summary: SweepSummary, title: str, ordered_key: str = ""
) -> None:
    """Print a sweep's summary.

    `ordered_key` may name a setting whose values the sweep has put in an order of its own. That
    order is kept, so rows are ranked only among those with the same value of the setting.
    """
    if not summary.rows.empty:
        group_keys = _group_keys(summary.rows, summary.swept_keys, ordered_key)
        summary = replace(summary, rows=_best_first(summary, group_keys))
        summary = _with_paper_names(_without_irrelevant_metrics(summary))
    _fitting.print_table(console, summary_table(summary, title, console.width))


def _group_keys(table: pd.DataFrame, keys: Sequence[str], ordered_key: str) -> list[str]:
    """Return the settings among `keys` in which rows must agree to be ranked against each other.

    For example, a sweep of two methods on two datasets is ranked separately for each dataset.
    """
    swept = table[~table["reference"]]
    # The table compares each row with a baseline that agrees with it in some settings, such as a
    # learning rate that several methods share. Rows that differ in these are ranked apart.
    grouping = set(differences._matching_keys(swept, keys))
    grouping.update(_shared_conditions(swept, keys))
    grouping.add(ordered_key)  # If this is "", it matches none of the `keys` below.
    return [key for key in keys if key in grouping]


def _shared_conditions(swept: pd.DataFrame, keys: Sequence[str]) -> list[str]:
    """Return the experimental conditions among `keys` if some rows agree in all of them, else [].

    Conditions are settings such as the dataset or the topology, which belong to no method. A sweep
    of one method over three topologies gives [], so its three rows are ranked against each other.
    """
    conditions = differences._condition_keys(swept, keys)
    if conditions and swept.duplicated(conditions).any():
        return conditions
    return []


def _best_first(summary: SweepSummary, group_keys: Sequence[str]) -> pd.DataFrame:
    """Sort by score within each group of rows that agree in `group_keys`.

    References stay last. A row with a failed or diverged seed follows the others of its group,
    because the mean of its remaining seeds is too favourable.
    """
    table = summary.rows
    task_scores = table[[*summary.scores]]
    score = summary.ranking()
    # The groups are numbered in the order in which they first appear.
    group = table.groupby(["reference", *group_keys], dropna=False, sort=False).ngroup()
    # The rows are sorted by these columns, in this order.
    sort_columns = pd.DataFrame(
        {
            "reference": table["reference"],
            "group": group,
            "is_unscored": score.isna(),
            "task": task_scores.notna().to_numpy().argmax(axis=1),  # the index of the row's task
            "has_lost_seeds": table["diverged"] + table["failed"] > 0,
            "negated_score": -score,
        }
    )
    return table.loc[sort_columns.sort_values(list(sort_columns.columns)).index]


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


def _paper_titles(table: pd.DataFrame) -> dict[str, str]:
    """Map the text that would be shown for each method to its replacement.

    An example is {"fedavg": "FedAvg", "fedprox (stored)": "FedProx (stored)"}. The suffix marks a
    result that comes with a benchmark.
    """
    titles = {}
    for name in table["name"].unique():
        # `format_value` returns the name, possibly with that suffix, or the user's label for it.
        shown = format_value(name)
        has_user_label = shown not in (name, f"{name} (stored)")
        if has_user_label:
            continue
        title = method_title(name)  # This is the name itself for a method without a paper.
        if title != name:
            suffix = shown.removeprefix(name)
            titles[shown] = title + suffix
    return titles


def _with_paper_names(summary: SweepSummary) -> SweepSummary:
    """Write "FedAvg" for "fedavg" in the rows, caption and footnotes. The user's labels stay."""
    table = summary.rows
    titles = _paper_titles(table)

    def retitle(name: str) -> str:
        return titles.get(format_value(name), name)

    def retitle_start(text: str) -> str:
        """Rename the method in a text such as "fedavg, local.lr=0.1" or "fedavg (local.lr=0.1)"."""
        for shown, title in titles.items():
            if text == shown or text.startswith((f"{shown}, ", f"{shown} (")):
                return title + text.removeprefix(shown)
        return text

    table = table.assign(name=table["name"].map(retitle))
    if _note_columns.BASELINE in table:  # This column describes a baseline for the footnotes.
        table[_note_columns.BASELINE] = table[_note_columns.BASELINE].map(retitle_start)

    return replace(
        summary,
        rows=table,
        baseline=retitle(summary.baseline),
        unpaired=[*map(retitle, summary.unpaired)],
        unimproved=[*map(retitle, summary.unimproved)],
        rising=[*map(retitle_start, summary.rising)],
    )
