"""Print a sweep's summary table in the terminal.

Before printing, this module puts the best rows first, drops irrelevant columns, and spells the
methods as their papers do, such as "FedAvg" for "fedavg". The saved files and the HTML report do
not get these changes.

A summary table is a DataFrame with one row per configuration. Its column `name` holds the method.
Its column `reference` is True for the baselines that the sweep declares, and False for the swept
configurations. The dict `table.attrs` says which columns are metrics, and holds the facts for
the caption.
"""

from __future__ import annotations

from collections.abc import Sequence

import pandas as pd
from rich.console import Console

from fedscale.records._baselines import STORED
from fedscale.report import _objective, differences, layout
from fedscale.report._export.citations import method_title
from fedscale.report._summary import _note_columns
from fedscale.report._summary._columns import SECONDARY_HEADINGS, swept_keys
from fedscale.report._table import _fitting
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
    keys = swept_keys(table)
    if not table.empty:
        table = _best_first(table, _group_keys(table, keys, ordered_key))
        table = _without_irrelevant_metrics(table)
        _hide_uninformative_columns(table)
        table = _with_paper_names(table)
    rendered = layout.render(table, title, console.width)
    # The stubs are the columns that identify a row: the name and the swept settings. The optional
    # columns, such as the aggregation time, are left out if the terminal is too narrow.
    _fitting.print_table(console, rendered, num_stubs=1 + len(keys), optional=SECONDARY_HEADINGS)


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


def _best_first(table: pd.DataFrame, group_keys: Sequence[str]) -> pd.DataFrame:
    """Sort by score within each group of rows that agree in `group_keys`.

    References stay last. A row with a failed or diverged seed follows the others of its group,
    because the mean of its remaining seeds is too favourable.
    """
    # Each task has a score column, such as "accuracy". A row has a value only in that of its own
    # task, so the maximum selects this value.
    task_scores = table[table.attrs["scores"]].astype(float)
    score = task_scores.max(axis=1)
    # The user may have chosen another objective, such as the loss, to rank by.
    has_own_objective = bool(table.attrs.get("ranked_by"))
    if has_own_objective:
        score = _objective.ranking(table)  # This negates an objective that is to be minimized.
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


def _without_irrelevant_metrics(table: pd.DataFrame) -> pd.DataFrame:
    """Drop the additional metrics that are empty, or that only some swept methods record."""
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

    # "noted" lists the columns of the metrics that the runs have recorded besides their scores.
    metrics = table.attrs["noted"]
    dropped = [metric for metric in metrics if not is_relevant(metric)]
    table = table.drop(columns=[*dropped, *(f"{metric}_std" for metric in dropped)])
    table.attrs["noted"] = [metric for metric in metrics if metric not in dropped]
    return table


def _hide_uninformative_columns(table: pd.DataFrame) -> None:
    """Modify `table` so that `layout.render` omits the standard columns that carry no information.

    These columns cannot be dropped, because `layout.render` expects them in every table.
    """
    # The consensus error is always 0 if the clients share the server's model. A column that has
    # only NaN is not printed.
    if table["consensus_error"].fillna(0).eq(0).all():
        table["consensus_error"] = float("nan")
    # A column such as `accuracy_own` has the score on the clients' local data. These columns are
    # printed only if "shows_local" is True.
    local_scores = table[[f"{score}_own" for score in table.attrs["scores"]]]
    table.attrs["shows_local"] = bool(local_scores.notna().to_numpy().any())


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
    if _note_columns.BASELINE in table:  # This column describes a baseline for the footnotes.
        table[_note_columns.BASELINE] = table[_note_columns.BASELINE].map(retitle_start)

    # The caption reads the names of methods from four attributes. The first is the baseline.
    table.attrs["compared"] = retitle(table.attrs["compared"])
    # These methods have no seed in common with the baseline.
    table.attrs["unpaired"] = [retitle(name) for name in table.attrs["unpaired"]]
    # Tuning did not improve these methods.
    table.attrs["unimproved"] = [retitle(name) for name in table.attrs.get("unimproved", ())]
    # The scores of these configurations were still rising at the last round.
    table.attrs["rising"] = [retitle_start(text) for text in table.attrs.get("rising", ())]
    return table
