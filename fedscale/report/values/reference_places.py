"""Decide where a figure draws a reference along a swept setting.

A summary table leaves a reference's fixed settings empty, and a figure draws such a row as a level.
That is true only if the reference ran under the conditions of the whole axis.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pandas as pd

from fedscale.report.summary.model import SweepSummary
from fedscale.report.tables import run_names
from fedscale.report.values.problems import DATASET, columns, shares_partition
from fedscale.store.experiments import defines_experiment


def compared_values(reference: pd.DataFrame, runs: pd.DataFrame, key: str) -> list[Any] | None:
    """Return the values of `key` at which swept runs are comparable with a reference's runs.

    None stands for all values.
    """
    swept = runs[runs["label"] == ""]
    values = _comparable(swept, reference)[key].dropna().unique().tolist()
    return None if len(values) == swept[key].nunique() else values


def _comparable(swept: pd.DataFrame, reference: pd.DataFrame) -> pd.DataFrame:
    """Select the swept runs from which a table would subtract the reference."""
    problems = pd.DataFrame(columns(swept)).assign(reference=False)
    own_problems = pd.DataFrame(columns(reference))
    on_dataset = problems[DATASET].isin(own_problems[DATASET])
    return swept[on_dataset][shares_partition(problems[on_dataset], own_problems)]


def drawn_values(reference: pd.DataFrame, runs: pd.DataFrame, key: str) -> list[Any] | None:
    """Return the values of `key` at which a reference's runs are a point, or None for a level."""
    if key == "case":  # A reference has no case, so it joins those with its data, if any.
        cases = compared_values(reference, runs, key)
        return [reference["label"].iloc[0]] if cases == [] else cases
    own_values: list[Any] = reference[key].dropna().unique().tolist()
    if own_values and defines_experiment(key):
        return own_values
    swept = runs[runs["label"] == ""]
    has_other_data = len(swept) > 0 and _comparable(swept, reference).empty
    return own_values if has_other_data else None


def placed(
    summary: SweepSummary, runs: pd.DataFrame, key: str, line_keys: Sequence[str] = ()
) -> pd.DataFrame:
    """Repeat each reference of a summary table at its values of `key`, unless it is a level.

    The references also regain the experimental conditions among `line_keys`, for the legend.
    """
    table = summary.rows
    if not table["reference"].any():
        return table
    runs = runs.drop_duplicates("run_id")
    swept_keys = [name for name in summary.swept_keys if name in runs]
    conditions = [name for name in line_keys if defines_experiment(name)]
    rows = table[~table["reference"]].to_dict("records")
    for row in table[table["reference"]].to_dict("records"):
        reference = runs[(runs["label"] != "") & (run_names(runs) == row["name"])]
        for name in swept_keys:
            if pd.notna(row[name]):  # The reference has a row for each value of this setting.
                reference = reference[reference[name] == row[name]]
        described = row | {name: reference[name].iloc[0] for name in conditions}
        values = drawn_values(reference, runs, key) if pd.isna(row[key]) else None
        rows += [described] if values is None else [described | {key: value} for value in values]
    return pd.DataFrame(rows, columns=table.columns)
