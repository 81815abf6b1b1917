"""Find the columns of a loaded table that matter most: the varying settings and the main scores."""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence

import pandas as pd

from fedscale.report.values import objective, scores
from fedscale.report.values.varying import differing_conditions, varying_keys
from fedscale.report.values.view import SweepView
from fedscale.store import current
from fedscale.store.io import files
from fedscale.store.parquet import reading
from fedscale.store.searches import baselines, trials

_ROW_COLUMNS = ("seed", trials.COLUMN, "status", "round", "client", "client_name")
_SCORE_SUFFIXES = ("_mean", "_own_mean", "", "_own")
"""The first two name the scores of a run, and the others those of a client."""


def arranged(
    rows: pd.DataFrame, places: Sequence[files.Place], filtered: Collection[str], short: bool
) -> pd.DataFrame:
    """Put the main columns first, or with `short` keep only those, and set `attrs["keys"]`.

    `places` are the folders that were loaded, and `filtered` the columns of the user's filter.
    """
    runs = rows.drop_duplicates([name for name in ("sweep", "run_id") if name in rows])
    sweeps = list(_runs_by_folder(runs, places))
    keys = _configuration_keys(runs, sweeps)
    settings = [*varying_keys(runs), *(key for key in filtered if "." in key)]
    has_baselines = baselines.STORED in rows and rows[baselines.STORED].dtype == bool
    marks = ["reference", baselines.STORED] if has_baselines else ["reference"]
    leading = [*keys, *marks, *settings, *_ROW_COLUMNS, *_scores(runs, sweeps)]
    columns = [name for name in dict.fromkeys(leading) if name in rows]
    if short:
        is_empty = rows[columns].isna().all() & (len(rows) > 0)
        columns = [name for name in columns if name in keys or not is_empty[name]]
        view = rows[[*columns, "run_id"]]
    else:
        view = rows[[*dict.fromkeys(["run_id", *columns, *rows.columns])]]
    view.attrs["keys"] = keys
    return view


def _runs_by_folder(
    runs: pd.DataFrame, places: Sequence[files.Place]
) -> Iterator[tuple[files.Place, pd.DataFrame]]:
    for place in places:
        if not reading.is_sweep(place):
            names = set(runs["sweep"]).intersection(reading.sweeps(place))
            yield from ((files.join(place, name), runs[runs["sweep"] == name]) for name in names)
        elif len(places) > 1:
            yield place, runs[runs["sweep"] == current.split_folder(place)[1]]
        else:
            yield place, runs


def _configuration_keys(
    runs: pd.DataFrame, sweeps: Sequence[tuple[files.Place, pd.DataFrame]]
) -> list[str]:
    """Return the columns that identify a row of the summary table, which omits tuned settings."""
    keys = [name for name in ("sweep", "scale") if name in runs and runs[name].nunique() > 1]
    keys += ["method", "label"]
    views = [SweepView(folder, own) for folder, own in sweeps if len(own)]
    grids = [baselines.own_rows(view.in_both_roles(view.runs)) for view in views]
    if grids:
        grid = pd.concat(grids, ignore_index=True)
        keys += varying_keys(grid)
        keys += differing_conditions(grid, keys)
    return [name for name in keys if name in runs]


def _scores(runs: pd.DataFrame, sweeps: Sequence[tuple[files.Place, pd.DataFrame]]) -> list[str]:
    """Return the columns of the task's metrics, an additional metric and the sweeps' objectives."""
    names = []
    for score in scores.primary_metrics(runs):
        names += [score.name + suffix for suffix in _SCORE_SUFFIXES]
        names += [objective.parse(objective.read(folder), score.name)[0] for folder, _ in sweeps]
    for _, values in runs.filter(["task.measures", "metric.name"]).items():
        for value in values.dropna().unique():
            names += value.rpartition(":")[2].split()
    return [*names, "privacy_epsilon"]
