"""The means over seeds that the HTML report plots for each row of a sweep's table."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import pandas as pd

from fedscale.report.html.runs import Measurements, columns_by
from fedscale.report.notes import lost_runs
from fedscale.report.summary.numbers import status_text
from fedscale.report.values import cross_validation
from fedscale.report.values.view import SweepView
from fedscale.store.parquet.schemas import STATUSES


def rows_data(view: SweepView, runs: pd.DataFrame, measured: Measurements) -> list[dict[str, Any]]:
    """Return the rows that have a result, in the order of the table.

    A row's `runs` are the positions in `runs` of those that it averages. Its `mean` and `std` have
    the fields of `Measurements`, like a run. A row of a single run has neither. `rank` is lowest
    for the best row, and `lost` counts the runs that did not complete.
    """
    summary = view.summary
    row_of = {
        run.run_id: row
        for row, cell in enumerate(summary.cells)
        for run in cell.runs
        if run.status == "completed" and (cell.folds is None or run.seed in cell.by_seed)
    }
    runs = runs.reset_index(drop=True)
    runs = runs[runs["run_id"].isin([*row_of])]
    folds = cross_validation.of_runs(runs) if summary.folds else {}
    facts = runs[["run_id", "seed", "status"]].assign(row=runs["run_id"].map(row_of))
    if folds:
        facts = facts.assign(**cross_validation.columns(runs))
    averaged = facts[facts["row"].duplicated(keep=False)]

    num_seeds = summary.rows["runs"].to_dict()
    rows: dict[Any, dict[str, Any]] = {
        row: {"runs": positions.tolist(), "seeds": int(num_seeds[row])}
        for row, positions in facts.groupby("row").groups.items()
    }
    for field, values in measured._asdict().items():
        if values.empty:
            continue
        means, deviations = _over_seeds(values, averaged, folds)
        for row, mean in columns_by(means, "row").items():
            rows[row].setdefault("mean", {})[field] = mean
        if field in ("final", "metrics", "losses"):
            for row, deviation in columns_by(deviations, "row").items():
                rows[row].setdefault("std", {})[field] = deviation
    counts = summary.rows.filter(STATUSES).to_dict("index")
    for rank, row in enumerate(view.best_first):
        if row in rows:
            rows[row] |= {"rank": rank, "lost": status_text(counts[row])}
    return [rows[row] for row in view.ranked(summary).rows.index if row in rows]


def lost_data(view: SweepView, runs: pd.DataFrame) -> dict[str, Any]:
    """Return the figures' note on lost runs, with the positions in `runs` of each entry's row."""
    position_of = {run_id: position for position, run_id in enumerate(runs["run_id"])}
    cells = view.summary.cells
    entries = [
        {"text": text, "runs": [position_of[run.run_id] for run in cells[row].runs]}
        for row, text in view.lost_runs.items()
    ]
    return {"heading": lost_runs.HEADING, "limit": lost_runs.MAX_ENTRIES, "entries": entries}


def _over_seeds(
    values: pd.DataFrame, facts: pd.DataFrame, folds: cross_validation.FoldsByDataset
) -> Sequence[pd.DataFrame]:
    """Return the means and deviations of a field of `Measurements`, with "row" for "run_id"."""
    # A metric may have any name, so the columns are numbered while they stand beside the facts.
    numbers = [str(number) for number in range(values.shape[1])]
    by_run = values.set_axis(numbers, axis=1).reset_index().merge(facts, on="run_id")
    keys = ["row", *map(str, values.index.names[1:])]
    seeds = cross_validation.seed_means(by_run, keys, numbers, folds).groupby(keys)[numbers]
    return [part.set_axis(values.columns, axis=1) for part in (seeds.mean(), seeds.std())]
