"""Data loading and the command line that the analyses share.

Only this file imports fedscale's internal modules, so a copy of any other script needs none.
"""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd

import fedscale as fs
from fedscale.report import sweep_names, tables
from fedscale.report.notes import lost_runs
from fedscale.report.values import components, rank, replaced, scores
from fedscale.report.values.view import SweepView
from fedscale.store.parquet import store

FOLD = "data.fold"
"""The column of a cross-validation's fold."""


def load_sweep(folder: str) -> SweepView:
    """Read a sweep once, for the functions below that take a `view`."""
    return SweepView.load(folder)


def load_completed(folder: str, table: str = "rounds") -> tuple[pd.DataFrame, list[str]]:
    """Return a table's rows for completed runs, and the columns that identify a configuration.

    The rows get three more columns: `name` (method or reference label), `metric` (the name of the
    task's primary metric) and, in `rounds` and `final`, `score` (its mean over clients). In these
    two tables, a sweep's objective takes the place of that metric.

    Neither tuned values nor folds identify a configuration. As in the sweep's table, a seed that
    lacks a fold is left out, because means over different folds cannot be compared.
    """
    return completed_rows(load_sweep(folder), table)


def completed_rows(view: SweepView, table: str) -> tuple[pd.DataFrame, list[str]]:
    """Return what `load_completed` does, for a sweep that is already loaded."""
    rows = fs.load(view.folder, table, {"status": "completed", "reference": [False, True]})
    rows = rows[rows["run_id"].isin(_counted_runs(view))].reset_index(drop=True)
    rows = rows.assign(name=_names(view, rows), metric=scores.metric_names(rows))
    if table in ("rounds", "final"):
        rows = _with_score(view, rows)
    keys = [key for key in view.summary.swept_keys if key in rows]
    if "scale" in rows and rows["scale"].nunique() > 1:
        keys.append("scale")
    return rows, ["metric", "name", *keys]


def _names(view: SweepView, rows: pd.DataFrame) -> pd.Series:
    """Return each row's label or method, marked if the method's update rule was replaced."""
    return tables.run_names(rows).replace(replaced.labels(view.runs))


def _counted_runs(view: SweepView) -> list[str]:
    """Return the IDs of the runs of all seeds that the sweep's table counts."""
    return [
        run.run_id
        for cell in view.summary.cells
        for run in cell.runs
        if cell.folds is None or run.seed in cell.by_seed
    ]


def _with_score(view: SweepView, rows: pd.DataFrame) -> pd.DataFrame:
    objective = view.summary.objective
    if objective is None:
        return rows.assign(score=scores.round_scores(rows))
    values = rows.reindex(columns=[objective.column])[objective.column]
    return rows.assign(metric=objective.column, score=values.astype(float))


def lost_rows(view: SweepView) -> pd.DataFrame:
    """Return the failed and diverged runs, with the columns that `completed_rows` adds."""
    rows = view.runs[view.runs["status"].isin(rank.LOST)].reset_index(drop=True)
    rows = rows.assign(name=_names(view, rows), metric=scores.metric_names(rows))
    return _with_score(view, rows)


def as_grid_points(view: SweepView, rows: pd.DataFrame) -> pd.DataFrame:
    """Count a reference that is also a point of the grid as that point, named by its method."""
    rows = view.as_swept(rows)
    return rows.assign(name=_names(view, rows))


def setting_values(table: pd.DataFrame, key: str) -> pd.Series:
    """Return a setting's column, with "none" for a component that a row lacks."""
    return components.with_none(table)[key]


def ranked_means(view: SweepView, final: pd.DataFrame, keys: Sequence[str]) -> pd.DataFrame:
    """Return each configuration's `seeds`, `mean`, `std` and `lost` runs, from best to worst.

    As in the sweep's table, a configuration with a failed or diverged run follows the others. One
    without any result is listed only if `final` includes its `lost_rows`.
    """
    by_seed = seed_means(final, keys, ["score"]).groupby([*keys], dropna=False)["score"]
    table = by_seed.agg(seeds="count", mean="mean", std="std").reset_index()
    num_lost = {
        run.run_id: sum(other.status in rank.LOST for other in cell.runs)
        for cell in view.summary.cells
        for run in cell.runs
    }
    final = final.assign(lost=final["run_id"].map(num_lost))
    facts = final.groupby([*keys], dropna=False).agg({"lost": "max", "trial": "min"}).reset_index()
    sign = view.summary.objective.sign if view.summary.objective else 1
    order = rank.best_first(sign * table["mean"], facts["lost"] > 0, facts["trial"])
    return table.assign(lost=facts["lost"]).loc[order]


def seed_means(rows: pd.DataFrame, keys: Sequence[str], columns: Sequence[str]) -> pd.DataFrame:
    """Return one row per configuration and seed, which averages a cross-validation's folds."""
    return rows.groupby([*keys, "seed"], dropna=False)[[*columns]].mean().reset_index()


def heart_arrays(folder: Path, *, pooled: bool) -> dict[str, Any]:
    """Read UCI's four heart disease files, as the arrays of a dataset's `.npz` file."""
    # The analyses do not need the data package, which takes long to import.
    from fedscale.data.builtin.layouts import SOURCES
    from fedscale.data.custom.folders.listing import File
    from fedscale.data.custom.tables import heart

    files = [File(name, str(folder / name), 0, 0) for name in SOURCES["heart"].forms[0]]
    train, test = heart.read(files, pooled)
    _, client = np.unique(np.asarray(train.clients), return_inverse=True)
    _, client_test = np.unique(np.asarray(test.clients), return_inverse=True)
    return {
        "x": train.items,
        "y": train.labels,
        "client": client,
        "x_test": test.items,
        "y_test": test.labels,
        "client_test": client_test,
    }


def _table_text(table: pd.DataFrame) -> str:
    """Format an analysis. Where it lists the "setting" that a row varies, that one has no value."""
    shown = components.with_none(table)
    for key in shown.filter(components.SELECTORS) if "setting" in shown else ():
        shown[key] = shown[key].mask(shown["setting"] == key, "–")
    return shown.to_string(index=False, na_rep="–", float_format="{:.4g}".format)


def main(
    analyse: Callable[[str], pd.DataFrame],
    arguments: Sequence[str] | None = None,
    if_empty: str = "The completed runs have no results for this analysis.",
) -> None:
    """Print an analysis of the sweep, or of every sweep, in the folder on the command line."""
    parser = argparse.ArgumentParser(description=analyse.__doc__)
    parser.add_argument("folder", nargs="?", default="results", help="results or sweep folder")
    root = parser.parse_args(arguments).folder
    try:
        single = store.is_sweep(root)
        for folder in (
            [root] if single else [store.join(root, n) for n in sweep_names.find_sweeps(root)]
        ):
            runs, rounds = fs.load(folder, "runs"), fs.load(folder, where={"status": "completed"})
            print(
                f"{store.display_path(folder)}: {tables.format_statuses(runs)}; "
                f"{scores.split_name(runs)} set"
            )
            if rounds.empty:
                print("No completed runs to compare.\n")
                continue
            table = analyse(folder)
            view = load_sweep(folder)
            print(_table_text(table) if len(table) else if_empty)
            if lost := lost_runs.listed([*view.lost_runs.values()], "not completed, left out"):
                print(lost)
            print(scores.client_sample_note(rounds))
    except store.StoreError as error:
        parser.exit(2, f"error: {error}\n")
