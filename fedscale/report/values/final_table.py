"""The table "final" of `fedscale.load`: each run with the values that summary tables average."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import numpy as np
import pandas as pd

from fedscale.core.containers.mappings import without
from fedscale.report.values import scores
from fedscale.report.values.finals import SCORE_SETTINGS, TOTALS, of_completed, totals_of
from fedscale.store import user_tables
from fedscale.store.current import StoredSweep
from fedscale.store.searches import trials
from fedscale.store.snapshot import recorded_numbers

NAME = "final"
REFERENCE = "reference"
"""The column that marks the runs of a sweep's references, which have a label."""
_FIRST = ("run_id", "method", "label", REFERENCE, "seed", trials.COLUMN, "status")


def select(sweep: StoredSweep, where: Mapping[str, Any]) -> pd.DataFrame:
    """Return the rows of a sweep's runs that match `where`, including superseded ones."""
    if "round" in where:
        raise ValueError("where: the final table has one round for each run; remove this filter")
    of_runs = {key: value for key, value in where.items() if key in sweep.runs}
    of_results = without(where, *of_runs)
    runs = sweep.select("runs", of_runs, replaced=True).drop(columns="config")
    runs[REFERENCE] = runs["label"] != ""
    if trials.COLUMN not in runs:
        runs = runs.assign(**{trials.COLUMN: pd.Series(index=runs.index, dtype="Int64")})
    results = values(sweep, runs).reindex(runs["run_id"]).reset_index(drop=True)
    # A custom metric may have the name of a column of `runs`.
    results = results.rename(columns={name: f"{name}_metric" for name in runs})
    table = pd.concat([runs[[*_FIRST]], results, runs.drop(columns=[*_FIRST])], axis=1)
    return user_tables.filtered(table, NAME, of_results)


def reference_notes(final: pd.DataFrame) -> list[str]:
    """Warn of the references that grouping by the method would mix with the swept runs."""
    swept_methods = final.loc[~final[REFERENCE], "method"]
    is_mixed = final[REFERENCE] & final["method"].isin(swept_methods)
    if not is_mixed.any():
        return []
    labels = ", ".join(map(repr, final.loc[is_mixed, "label"].unique()))
    return [
        f"the reference runs {labels} have the same method as swept runs, so a mean by method or "
        f"setting would include them; pass where={{'{REFERENCE}': False}}, or group by label too"
    ]


def values(sweep: StoredSweep, runs: pd.DataFrame) -> pd.DataFrame:
    """Return the final value of every recorded result, by the ID of each completed run."""
    completed = runs.filter(["run_id", *SCORE_SETTINGS])[runs["status"] == "completed"]
    numbers = recorded_numbers(sweep, completed["run_id"].tolist())
    recorded = [*numbers.columns.drop("run_id")]
    totals = totals_of(recorded)
    if "active_clients" not in recorded:
        numbers["active_clients"] = np.nan
    for key in completed.columns.drop("run_id"):
        numbers[key] = pd.Categorical(completed[key]).take(numbers["run_id"].to_numpy())
    finals = of_completed(numbers, [*recorded, *totals])
    finals.index = pd.Index(completed["run_id"]).take(finals.index)
    task_scores = [score.mean for score in scores.primary_metrics(runs)]
    columns = dict.fromkeys(["round", *task_scores, *TOTALS, *recorded])
    return finals.reindex(columns=[*columns]).astype({"round": "Int64"})
