"""Data loading and the command line that the analyses share."""

from __future__ import annotations

import argparse
from collections.abc import Callable, Sequence

import pandas as pd

import fedscale as fs
from fedscale.records import store
from fedscale.report import dispatch, scores, tables, tuning

FOLD = "data.fold"


def load_completed(folder: str, table: str = "rounds") -> tuple[pd.DataFrame, list[str]]:
    """Return a table's rows for completed runs, and the columns that identify a configuration.

    The rows get three more columns: `name` (method or reference label), `metric` (the name of the
    task's primary metric) and, in `rounds` and `final`, `score` (its mean over clients).

    Values that tuning chose do not identify a configuration. The fold of a cross-validation does
    only if some seed lacks a fold, because means over different folds cannot be compared.
    """
    rounds = tuning.current_winners(folder, fs.load(folder, where={"status": "completed"}))
    grid = tuning.as_grid(folder, rounds)
    runs, keys = tables.compared_runs(grid[grid["run_id"].isin(rounds["run_id"])])
    if FOLD not in keys and _lacks_folds(runs, keys):
        keys.append(FOLD)
    with_references = {"status": "completed", "reference": [False, True]}
    rows = rounds if table == "rounds" else fs.load(folder, table, with_references)
    rows = tuning.current_winners(folder, rows)
    rows = rows.assign(name=tables.run_names(rows), metric=scores.metric_names(rows))
    if table in ("rounds", "final"):
        rows["score"] = scores.round_scores(rows)
    if "scale" in rows and rows["scale"].nunique() > 1:
        keys.append("scale")
    return rows, ["metric", "name", *keys]


def _lacks_folds(runs: pd.DataFrame, keys: Sequence[str]) -> bool:
    """Return whether some configuration and seed has fewer folds than the sweep."""
    if FOLD not in runs:
        return False
    num_folds = runs.groupby(["name", *keys, "seed"], dropna=False)[FOLD].nunique()
    return bool((num_folds < runs[FOLD].nunique()).any())


def seed_means(rows: pd.DataFrame, keys: Sequence[str], columns: Sequence[str]) -> pd.DataFrame:
    """Return one row per configuration and seed, which averages a cross-validation's folds."""
    return rows.groupby([*keys, "seed"], dropna=False)[[*columns]].mean().reset_index()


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
            [root] if single else [store.join(root, n) for n in dispatch.find_sweeps(root)]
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
            text = table.to_string(index=False, na_rep="–", float_format="{:.4g}".format)
            print(text if len(table) else if_empty)
            print(scores.client_sample_note(rounds))
    except store.StoreError as error:
        parser.exit(2, f"error: {error}\n")
