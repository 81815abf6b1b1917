"""Order a sweep's rows for its tables and figures, with the best of each group first."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

import pandas as pd

from fedscale.report.summary.model import SweepSummary
from fedscale.report.values import differences, rank
from fedscale.store.searches.trials import COLUMN


def ranked(summary: SweepSummary, ordered_key: str = "") -> SweepSummary:
    """Return the summary with sorted rows. The values of `ordered_key` keep their order."""
    if summary.rows.empty:
        return summary
    group_keys = _group_keys(summary.rows, summary.swept_keys, ordered_key)
    return replace(summary, rows=_sorted_within(summary, group_keys))


def best_first(summary: SweepSummary) -> pd.Index:
    """Return the labels of all rows, from the best to the worst; see `rank.best_first`."""
    # Sorting by name makes a tie independent of the order in which the rows are displayed.
    rows = summary.rows.sort_values(["reference", "name", *summary.swept_keys])
    trials = rows.get(COLUMN) if summary.is_search else None
    return rank.best_first(summary.ranking()[rows.index], has_lost_seeds(rows), trials)


def has_lost_seeds(table: pd.DataFrame) -> pd.Series:
    """Return which rows have a failed or diverged seed."""
    return table[[*rank.LOST]].any(axis=1)


def _group_keys(table: pd.DataFrame, keys: Sequence[str], ordered_key: str) -> list[str]:
    """Return the settings among `keys` in which rows must agree to be ranked against each other.

    For example, a sweep of two methods on two datasets is ranked separately for each dataset.
    """
    swept = table[~table["reference"]]
    # The table compares each row with a baseline that agrees with it in some settings, such as a
    # learning rate that several methods share. Rows that differ in these are ranked apart.
    grouping = set(differences.keys_to_match(swept, keys))
    grouping.update(_shared_conditions(swept, keys))
    grouping.add(ordered_key)  # If this is "", it matches none of the `keys` below.
    return [key for key in keys if key in grouping]


def _shared_conditions(swept: pd.DataFrame, keys: Sequence[str]) -> list[str]:
    """Return the experimental conditions among `keys` if some rows agree in all of them, else [].

    Conditions are settings such as the dataset or the topology, which belong to no method. A sweep
    of one method over three topologies gives [], so its three rows are ranked against each other.
    """
    conditions = differences.condition_keys(swept, keys)
    if conditions and swept.duplicated(conditions).any():
        return conditions
    return []


def _sorted_within(summary: SweepSummary, group_keys: Sequence[str]) -> pd.DataFrame:
    """Sort each group of rows that agree in `group_keys`, and keep the references last."""
    table = summary.rows
    task_scores = table[[*summary.scores]]
    # The groups are numbered in the order in which they first appear.
    group = table.groupby(["reference", *group_keys], dropna=False, sort=False).ngroup()
    # The rows are sorted by these columns, in this order.
    sort_columns = pd.DataFrame(
        {
            "reference": table["reference"],
            "group": group,
            "is_unscored": summary.ranking().isna(),
            "task": task_scores.notna().to_numpy().argmax(axis=1),  # the index of the row's task
            "rank": best_first(summary).get_indexer(table.index),
        }
    )
    return table.loc[sort_columns.sort_values(list(sort_columns.columns)).index]
