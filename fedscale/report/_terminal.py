"""Print a sweep's comparison: the best row first, with the papers' names and the relevant columns.

The saved files and the HTML report keep the order, names and columns of the summary table.

A summary table has one row per configuration. `reference` marks the baselines that the sweep
declares, `runs` counts the completed seeds, and `STORED` marks results that come with a benchmark.
In `table.attrs`, "scores" names the score column of each task, "noted" names the additional
metrics, and "ranked_by" is the objective that replaces the score, if any. Conditions are settings
of the experiment, such as the dataset, as opposed to those of a method.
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

    `ordered_key` names a setting whose values the sweep has put in an order of its own.
    """
    keys = layout._setting_keys(table)
    if not table.empty:
        table = _best_first(table, _group_keys(table, keys, ordered_key))
        table = _without_irrelevant_metrics(table)
        table = _with_paper_names(table)
    shown = layout.render(table, title, console.width)
    # The stubs are the columns that identify a row: the name and the swept settings.
    _fitting.print_table(console, shown, num_stubs=1 + len(keys), optional=layout._SECONDARY)


def _group_keys(table: pd.DataFrame, keys: Sequence[str], ordered_key: str) -> list[str]:
    """Return the settings in which rows must agree to be ranked together, such as the dataset."""
    swept = table[~table["reference"]]
    # `_matching_keys` are the settings in which a row must agree with its baseline.
    shared = {ordered_key, *differences._matching_keys(swept, keys)}
    conditions = differences._condition_keys(swept, keys)
    # The conditions form groups only if some rows share them. Otherwise every group would have one
    # row, and the conditions are what the table compares.
    if conditions and swept.duplicated(conditions).any():
        shared.update(conditions)
    return [key for key in keys if key in shared]


def _best_first(table: pd.DataFrame, group_keys: Sequence[str]) -> pd.DataFrame:
    """Sort by score within each group of rows that agree in `group_keys`.

    References stay last. A row with a failed or diverged seed follows the others of its group,
    because the mean of its remaining seeds is too favourable.
    """
    task_scores = table[table.attrs["scores"]].astype(float)
    score = task_scores.max(axis=1)  # A row has only its own task's score.
    if table.attrs.get("ranked_by"):
        score = _objective.ranking(table)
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
    swept = table[~table["reference"] & (table["runs"] > 0)]
    if STORED in table:  # Stored baselines have few columns, and must not hide the user's.
        swept = swept[~swept[STORED]]

    def is_relevant(metric: str) -> bool:
        if table[metric].isna().all():
            return False
        is_recorded_by_method = swept[metric].notna().groupby(swept["name"]).any()
        return metric in _ALWAYS_RELEVANT or bool(is_recorded_by_method.all())

    metrics = table.attrs["noted"]
    dropped = [metric for metric in metrics if not is_relevant(metric)]
    table = table.drop(columns=[*dropped, *(f"{metric}_std" for metric in dropped)])
    table.attrs["noted"] = [metric for metric in metrics if metric not in dropped]
    if table["consensus_error"].fillna(0).eq(0).all():  # The clients share the server's model.
        table["consensus_error"] = float("nan")
    # A score's `_own` column is measured on the clients' local data. It is shown if any row has it.
    local_scores = table[[f"{score}_own" for score in table.attrs["scores"]]]
    table.attrs["shows_local"] = bool(local_scores.notna().to_numpy().any())
    return table


def _paper_titles(table: pd.DataFrame) -> dict[str, str]:
    """Map the displayed names of methods to their titles, such as "fedavg" to "FedAvg"."""
    titles = {}
    for name in table["name"].unique():
        # `format_value` applies the user's label, if any, and marks a stored baseline.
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
    if _footnotes.BASELINE in table:
        table[_footnotes.BASELINE] = table[_footnotes.BASELINE].map(retitle_start)
    # The caption also names methods: the baseline, those without a seed in common with it, those
    # that tuning did not improve, and those whose score was still rising.
    table.attrs["compared"] = retitle(table.attrs["compared"])
    table.attrs["unpaired"] = [retitle(name) for name in table.attrs["unpaired"]]
    table.attrs["unimproved"] = [retitle(name) for name in table.attrs.get("unimproved", ())]
    table.attrs["rising"] = [retitle_start(text) for text in table.attrs.get("rising", ())]
    return table
