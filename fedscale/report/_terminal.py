"""Print a sweep's comparison: the best row first, with the papers' names and the relevant columns.

The saved files and the HTML report keep the order, names and columns of the summary table.

A summary table has one row per configuration. Its column `reference` is True for the baselines that
the sweep declares, and False for the swept configurations. The table's `attrs` say which columns
are metrics, and hold the facts for the caption.
"""

from __future__ import annotations

from collections.abc import Sequence

import pandas as pd
from rich.console import Console

from fedscale.records._baselines import STORED
from fedscale.report import _fitting, _footnotes, _objective, differences, layout
from fedscale.report._export.citations import method_title
from fedscale.report.tables import format_value
from fedscale.tasks import measures

_ALWAYS_RELEVANT = (measures.ATTACK_SUCCESS_RATE, "privacy_epsilon", "sim_seconds")
"""Metrics that describe the experiment, so they matter even if some methods lack them."""


def print_comparison(
    console: Console, table: pd.DataFrame, title: str, ordered_key: str = ""
) -> None:
    """Print a summary table from `sweep_table`.

    `ordered_key` may name a setting whose values the sweep has put in an order of its own. That
    order is kept, so rows are ranked only among those with the same value of the setting.
    """
    keys = layout._setting_keys(table)  # These columns hold the swept settings, such as "local.lr".
    if not table.empty:
        table = _best_first(table, _group_keys(table, keys, ordered_key))
        table = _without_irrelevant_metrics(table)
        table = _with_paper_names(table)
    shown = layout.render(table, title, console.width)
    # The stubs are the columns that identify a row: the name and the swept settings. The optional
    # columns, such as the aggregation time, are left out if the terminal is too narrow.
    _fitting.print_table(console, shown, num_stubs=1 + len(keys), optional=layout._SECONDARY)


def _group_keys(table: pd.DataFrame, keys: Sequence[str], ordered_key: str) -> list[str]:
    """Return the settings in which rows must agree to be ranked together, such as the dataset."""
    swept = table[~table["reference"]]
    # `_matching_keys` returns the settings in which a row must agree with the baseline that it is
    # compared with. An empty `ordered_key` has no effect, because only `keys` are returned.
    grouping = {ordered_key, *differences._matching_keys(swept, keys)}
    # Conditions are the settings of the experiment, such as the dataset or the topology, as opposed
    # to those of a method. They form groups only if some rows agree in all of them. Otherwise every
    # group would have one row, and the conditions are what the table compares.
    conditions = differences._condition_keys(swept, keys)
    if conditions and swept.duplicated(conditions).any():
        grouping.update(conditions)
    return [key for key in keys if key in grouping]


def _best_first(table: pd.DataFrame, group_keys: Sequence[str]) -> pd.DataFrame:
    """Sort by score within each group of rows that agree in `group_keys`.

    References stay last. A row with a failed or diverged seed follows the others of its group,
    because the mean of its remaining seeds is too favourable.
    """
    # Each task has a score column, such as "accuracy". A row has a value only in that of its own
    # task, so the maximum selects this value.
    task_scores = table[table.attrs["scores"]].astype(float)
    score = task_scores.max(axis=1)
    if table.attrs.get("ranked_by"):  # The sweep ranks by another objective, such as the loss.
        score = _objective.ranking(table)  # Its sign is chosen so that higher is better.
    # The groups are numbered in the order in which they first appear.
    group = table.groupby(["reference", *group_keys], dropna=False, sort=False).ngroup()
    # The rows are sorted by these columns, in this order.
    ranks = pd.DataFrame(
        {
            "reference": table["reference"],
            "group": group,
            "is_unscored": score.isna(),
            "task": task_scores.notna().to_numpy().argmax(axis=1),  # the index of the row's task
            "has_lost_seeds": table["diverged"] + table["failed"] > 0,
            "negated_score": -score,
        }
    )
    return table.loc[ranks.sort_values(list(ranks.columns)).index]


def _without_irrelevant_metrics(table: pd.DataFrame) -> pd.DataFrame:
    """Drop the metrics that only some of the swept methods record, or that say nothing."""
    # The swept rows that have a completed seed (`runs` counts these) decide what is relevant.
    swept = table[~table["reference"] & (table["runs"] > 0)]
    # The column `STORED` marks the results that come with a benchmark. They have few metrics, and
    # must not hide those of the user's own runs.
    if STORED in table:
        swept = swept[~swept[STORED]]

    def is_relevant(metric: str) -> bool:
        if table[metric].isna().all():
            return False
        is_recorded_by_method = swept[metric].notna().groupby(swept["name"]).any()
        return metric in _ALWAYS_RELEVANT or bool(is_recorded_by_method.all())

    metrics = table.attrs["noted"]  # These are the additional metrics besides the scores.
    dropped = [metric for metric in metrics if not is_relevant(metric)]
    table = table.drop(columns=[*dropped, *(f"{metric}_std" for metric in dropped)])
    table.attrs["noted"] = [metric for metric in metrics if metric not in dropped]
    # The consensus error is always 0 if the clients share the server's model. `layout.render` omits
    # this column if it has only NaN.
    if table["consensus_error"].fillna(0).eq(0).all():
        table["consensus_error"] = float("nan")
    # A score's `_own` column is measured on the clients' local data. `layout.render` omits these
    # columns if "shows_local" is False.
    local_scores = table[[f"{score}_own" for score in table.attrs["scores"]]]
    table.attrs["shows_local"] = bool(local_scores.notna().to_numpy().any())
    return table


def _paper_titles(table: pd.DataFrame) -> dict[str, str]:
    """Map the displayed names of methods to their titles, such as "fedavg" to "FedAvg".

    A method has no entry if the user has labelled it, or if its title is the same as its name.
    """
    titles = {}
    for name in table["name"].unique():
        # `format_value` returns the user's label for the method if there is one. Otherwise it
        # returns the name, followed by " (stored)" for a result that comes with a benchmark.
        shown = format_value(name)
        is_labelled = shown not in (name, f"{name} (stored)")
        if not is_labelled and method_title(name) != name:
            stored_mark = shown.removeprefix(name)  # " (stored)" or ""
            titles[shown] = method_title(name) + stored_mark
    return titles


def _with_paper_names(table: pd.DataFrame) -> pd.DataFrame:
    """Write "FedAvg" for "fedavg" in the rows, caption and footnotes. The user's labels stay."""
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
    if _footnotes.BASELINE in table:  # This column describes a baseline for the footnotes.
        table[_footnotes.BASELINE] = table[_footnotes.BASELINE].map(retitle_start)
    # The caption names the baseline ("compared"), the methods that have no seed in common with it
    # ("unpaired"), those that tuning did not improve ("unimproved"), and the configurations whose
    # score was still rising at the end ("rising").
    table.attrs["compared"] = retitle(table.attrs["compared"])
    table.attrs["unpaired"] = [retitle(name) for name in table.attrs["unpaired"]]
    table.attrs["unimproved"] = [retitle(name) for name in table.attrs.get("unimproved", ())]
    table.attrs["rising"] = [retitle_start(text) for text in table.attrs.get("rising", ())]
    return table
