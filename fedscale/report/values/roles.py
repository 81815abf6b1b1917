"""Give a reference that is also a point of its sweep's grid the role of a swept run.

Such a run is stored once, with the reference's label.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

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
    return {run_id: "" for run_id, is_certain in _candidates(folder).items() if is_certain}


def doubts(folder: files.Place, records: pd.DataFrame) -> list[str]:
    """Warn of the references that may be points of the grid, in a folder that does not tell."""
    if records["label"].eq("").all() or references_file.is_declared(folder):
        return []
    run_ids = [run_id for run_id, is_certain in _candidates(folder).items() if not is_certain]
    return [
        f"the reference {label!r} is left out, but may also be a point of the grid; repeat the "
        "sweep's command with --no-train to record whether it is"
        for label in records.loc[records["run_id"].isin(run_ids), "label"].unique()
    ]


def _candidates(folder: files.Place) -> dict[str, bool]:
    """Return whether the grid has all values of each reference that may be one of its points."""
    try:
        runs = current.load(folder, "runs")
    except current.NoValidRunError:
        return {}
    is_swept = runs["label"] == ""
    # Neither cases nor a search have every combination of their values.
    is_plain_grid = not (has_cases(runs) or trials.COLUMN in runs)
    named_values = order.read(folder)
    keys = setting_columns(runs)
    found: dict[Any, bool] = {}
    for method, references in runs[~is_swept].groupby("method"):
        if _has_every_case(runs[is_swept], method, keys):
            continue
        swept = runs[is_swept & (runs["method"] == method)]
        known = {key: [*swept[key].unique(), *named_values.get(key, [])] for key in keys}
        is_new = pd.DataFrame({key: ~references[key].isin(known[key]) for key in keys})
        is_fixed = swept[keys].nunique(dropna=False) < 2
        # A grid of two values, one of which is the reference, seems to have a fixed setting.
        is_possible = is_new.loc[:, is_fixed].sum(axis=1) <= int(is_fixed.all())
        is_possible |= swept.empty and method in named_values.get("method", [])
        is_certain = ~is_new.any(axis=1) & is_plain_grid
        found |= is_certain.set_axis(references["run_id"])[is_possible.to_numpy()].to_dict()
    return found


def _has_every_case(swept: pd.DataFrame, method: object, keys: Sequence[str]) -> bool:
    """Return whether a method's cases leave no gap in the grid that a reference could fill."""
    if not has_cases(swept):
        return False
    configurations = swept.drop_duplicates(["method", "case", *keys])
    counts = configurations.groupby(["method", "case"]).size().unstack(fill_value=0)
    own_counts = counts[counts.index == method].to_numpy()
    return own_counts.size > 0 and bool(own_counts.min() == counts.to_numpy().max())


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
