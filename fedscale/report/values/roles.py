"""Give a reference that is also a point of its sweep's grid the role of a swept run.

Such a run is stored once, with the reference's label.
"""

from __future__ import annotations

from collections.abc import Mapping

import pandas as pd

from fedscale.report.values import order
from fedscale.report.values import swept_references as references_file
from fedscale.report.values.varying import has_cases, setting_columns, varying_keys
from fedscale.store import current
from fedscale.store.io import files
from fedscale.store.searches import trials


def swept_references(folder: files.Place, records: pd.DataFrame) -> Mapping[str, str]:
    """Return the case of each such run, which is "" in a sweep without cases, by run ID."""
    if records["label"].eq("").all():
        return {}
    if references_file.is_declared(folder):
        return references_file.read(folder)
    return dict.fromkeys(_within_grid(folder), "")


def _within_grid(folder: files.Place) -> list[str]:
    """Return the references of which the grid has all values, in a folder that declares none."""
    try:
        runs = current.load(folder, "runs")
    except current.NoValidRunError:
        return []
    if has_cases(runs) or trials.COLUMN in runs:  # They lack some combinations of their values.
        return []
    is_swept = runs["label"] == ""
    named_values = order.read(folder)
    keys = setting_columns(runs)
    found: list[str] = []
    for method, references in runs[~is_swept].groupby("method"):
        swept = runs[is_swept & (runs["method"] == method)]
        known = {key: [*swept[key].unique(), *named_values.get(key, [])] for key in keys}
        is_known = pd.DataFrame({key: references[key].isin(known[key]) for key in keys})
        found += references.loc[is_known.all(axis=1), "run_id"].tolist()
    return found


def as_swept(records: pd.DataFrame, cases: Mapping[str, str]) -> pd.DataFrame:
    """Replace the label of the `swept_references` by their case."""
    if not cases:
        return records
    case = records["run_id"].map(cases).astype(object)
    records = records.assign(label=records["label"].mask(case.notna(), ""))
    if any(cases.values()):
        records["case"] = case.fillna(records.get("case", ""))
    return records


def swept_keys(runs: pd.DataFrame, cases: Mapping[str, str]) -> list[str]:
    """Return the settings that vary, also if a reference is one of a grid's only two values."""
    return [key for key in varying_keys(repeated_as_swept(runs, cases)) if key in runs]


def repeated_as_swept(records: pd.DataFrame, cases: Mapping[str, str]) -> pd.DataFrame:
    """Repeat the `swept_references` as swept runs, for a figure that shows both roles."""
    if not cases:
        return records
    swept = as_swept(records[records["run_id"].isin([*cases])], cases)
    return pd.concat([records, swept.assign(run_id=swept["run_id"] + "+")], ignore_index=True)
