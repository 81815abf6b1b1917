"""Give a reference that is also a point of its sweep's grid the role of a swept run.

Such a run is stored once, with the reference's label.
"""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import pandas as pd

from fedscale.records import _current, _trials, files
from fedscale.report._results import _order, _swept_references
from fedscale.report._results._varying import _has_cases, setting_columns


def swept_references(folder: files.Place, records: pd.DataFrame) -> Mapping[str, str]:
    """Return the case of each such run, which is "" in a sweep without cases, by run ID."""
    if records["label"].eq("").all():
        return {}
    return _swept_references.read(folder) or dict.fromkeys(_filling_holes(folder), "")


def _filling_holes(folder: files.Place) -> list[str]:
    """Find the references whose every value the grid has, in a folder that does not list them."""
    runs = _current.load(folder, "runs")
    if _has_cases(runs) or _trials.COLUMN in runs:  # Neither has every combination of its values.
        return []
    is_swept = runs["label"] == ""
    named_values = _order.read(folder)
    run_ids = []
    for method, references in runs[~is_swept].groupby("method"):
        swept = runs[is_swept & (runs["method"] == method)]
        is_in_grid = [
            references[key].isin(swept[key]) | references[key].isin(named_values.get(key, []))
            for key in setting_columns(runs)
        ]
        run_ids += references.loc[np.all(is_in_grid, axis=0), "run_id"].tolist()
    return run_ids


def as_swept(records: pd.DataFrame, cases: Mapping[str, str]) -> pd.DataFrame:
    """Replace the label of the `swept_references` by their case."""
    if not cases:
        return records
    case = records["run_id"].map(cases).astype(object)
    records = records.assign(label=records["label"].mask(case.notna(), ""))
    if any(cases.values()):
        records["case"] = case.fillna(records.get("case", ""))
    return records


def in_both_roles(
    folder: files.Place, rounds: pd.DataFrame, runs: pd.DataFrame
) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Repeat the `swept_references` as swept runs, for a figure that shows both roles."""
    cases = swept_references(folder, runs)

    def repeated(records: pd.DataFrame) -> pd.DataFrame:
        swept = as_swept(records[records["run_id"].isin([*cases])], cases)
        return pd.concat([records, swept.assign(run_id=swept["run_id"] + "+")], ignore_index=True)

    return (repeated(rounds), repeated(runs)) if cases else (rounds, runs)
