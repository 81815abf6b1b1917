"""The HTML report's data on single runs: their curves, costs, per-client scores and graphs.

`runs_data` is the entry point. The keys of its dictionaries are the names that the page's
scripts read.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
import pandas as pd

from fedscale.report.figures import legends
from fedscale.report.html.topologies import MAX_NODES, Sites, topologies
from fedscale.report.html.values import is_missing, json_value, setting_value
from fedscale.report.tables import run_names
from fedscale.report.values.finals import final_values, until_best
from fedscale.report.values.view import SweepView
from fedscale.store.searches import baselines

SECONDS = ["train_seconds", "merge_seconds", "measure_seconds"]
"""The columns of `rounds` that add up to a round's compute time."""
MAX_CLIENT_SCORES = 1001
"""A run with more evaluated clients than this is summarized by evenly spaced quantiles."""


class Tables(NamedTuple):
    """The result tables of one sweep, with the rows that the report shows."""

    runs: pd.DataFrame
    """One row per run."""
    rounds: pd.DataFrame
    """One row per run and round."""
    evaluated: pd.DataFrame
    """The rows of `rounds` that have a score, since not every round is evaluated."""
    clients: pd.DataFrame
    """One row per run, evaluation and client."""


class Measurements(NamedTuple):
    """The plotted numbers of a sweep's runs. The first level of each index is "run_id"."""

    final: pd.DataFrame
    """The metrics as the tables take them, with one row per completed run."""
    rounds: pd.DataFrame
    """The x values of the curves, with one row per evaluation."""
    metrics: pd.DataFrame
    """The y values of the curves."""
    local: pd.DataFrame
    """Each site's score on its own samples, in a column of its name."""
    losses: pd.DataFrame
    """The columns "round" and "loss", with one row per round, whether it is evaluated or not."""


def measurements(
    tables: Tables, metrics: Sequence[str], sites: Mapping[str, Sites], last: int
) -> Measurements:
    """Return the numbers for the columns `metrics`, with final means over `last` evaluations."""
    evaluated = tables.evaluated
    index = pd.MultiIndex.from_frame(evaluated[["run_id", "round"]])
    costs = _cumulative_costs(tables.rounds).loc[evaluated.index]
    local = {run_id: dict(own.values()) for run_id, own in sites.items()}
    return Measurements(
        final=final_values(tables.rounds, metrics, last),
        rounds=costs.set_axis(index),
        metrics=evaluated[[*metrics]].set_axis(index),
        local=pd.DataFrame.from_dict(local, "index", float).rename_axis("run_id"),
        losses=_training_losses(tables.rounds),
    )


def runs_data(
    view: SweepView,
    tables: Tables,
    measured: Measurements,
    sites: Mapping[str, Sites],
    score_name: str,
    varying_settings: Sequence[Mapping[Any, Any]],
) -> list[dict[str, Any]]:
    """Return the page's data for each run of a sweep.

    Args:
        view: the sweep.
        tables: its results.
        measured: their plotted numbers.
        sites: each run's named clients.
        score_name: the name of the task's main metric, such as "accuracy".
        varying_settings: for each row of `runs`, the settings that not all runs share.
    """
    runs, _, evaluated, clients = tables
    # Each of the following dicts is indexed by run ID.
    by_run = (columns_by(values, "run_id") for values in measured)
    finals, costs, curves, local_scores, losses = by_run
    num_until_best = until_best(evaluated)["run_id"].value_counts().to_dict()
    last_evaluation = _last_evaluation(clients)
    client_scores = _client_scores(last_evaluation, score_name)
    other_client_scores = _other_client_scores(last_evaluation, [*measured.metrics], score_name)
    networks = topologies(view.folder, runs, sites)
    cases = view.swept_references

    # A run's name is its label if it is a baseline, and otherwise its method.
    named_runs = runs.assign(name=run_names(runs)).to_dict("records")
    entries = []
    for run, settings in zip(named_runs, varying_settings, strict=True):
        run_id = run["run_id"]
        entries.append(
            {
                "id": run_id,
                "name": legends.printed(legends.name(run["name"])),
                "reference": run["label"] != "",  # whether the run is a baseline
                "trial": json_value(run.get("trial")),
                "seed": int(run["seed"]),
                "status": run["status"],
                "reason": json_value(run["reason"]),  # why the run did not complete
                "seconds": json_value(run["seconds"]),
                # These are the run's own settings, as opposed to the sweep's "common" ones.
                "own": {
                    key: setting_value(value)
                    for key, value in settings.items()
                    if not is_missing(value)
                },
                # "rounds" has the x values of the curves, and "metrics" has their y values.
                "rounds": costs.get(run_id, {"round": []}),
                "metrics": curves.get(run_id, {}),
                "final": finals.get(run_id, {}),
                "local": local_scores.get(run_id, {}),
                # The run's result comes from this many first points of a curve.
                "reported": num_until_best.get(run_id, 0),
                "clients": client_scores.get(run_id, []),
                "other_clients": other_client_scores.get(run_id, {}),
                "losses": losses.get(run_id, {"round": [], "loss": []}),
                "sites": sites.get(run_id, {}),
                "network": networks.get(run_id),
            }
        )
        if run_id in cases:  # This reference is also a point of the grid.
            method = legends.printed(legends.name(run["method"]))
            entries[-1]["as_swept"] = {"name": method, "case": json_value(cases[run_id])}
    return entries


def columns_by(rows: pd.DataFrame, level: str) -> dict[Any, dict[str, Any]]:
    """Return {value of the index's `level`: {column: values}} for JSON.

    If the index has no other level, each column has a single value in place of a list.
    """
    # Each column is converted once, and is then divided by the row positions of each group.
    values = {name: [*map(json_value, column.tolist())] for name, column in rows.items()}
    if rows.index.nlevels == 1:
        return {
            key: {str(name): column[row] for name, column in values.items()}
            for row, key in enumerate(rows.index)
        }
    return {
        key: {str(name): [column[row] for row in group] for name, column in values.items()}
        for key, group in rows.groupby(level=level).indices.items()
    }


def _cumulative_costs(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return each run's cumulative bytes sent, compute time and simulated time at every round."""
    # Stored baselines, which `own_rows` leaves out, have no compute times.
    is_timed = rounds.index.isin(baselines.own_rows(rounds).index)
    spent = pd.DataFrame(
        {
            "run_id": rounds["run_id"],
            "bytes": rounds["bytes_sent"].fillna(0),
            "seconds": rounds[SECONDS].fillna(0).sum(axis=1).where(is_timed),
        }
    )
    # The simulated time is already cumulative. `filter` omits its column if there is none.
    return rounds.filter(["round", "sim_seconds"]).join(
        spent.groupby("run_id", sort=False).cumsum()
    )


def _training_losses(rounds: pd.DataFrame) -> pd.DataFrame:
    """Return the training loss of every round that has one."""
    recorded = rounds.reindex(columns=["run_id", "round", "loss"]).dropna()
    index = pd.MultiIndex.from_frame(recorded[["run_id", "round"]])
    return recorded[["round", "loss"]].set_axis(index)


def _other_client_scores(
    clients: pd.DataFrame, metrics: Sequence[str], score_name: str
) -> dict[str, dict[str, list[float]]]:
    """Return each run's `_client_scores` for the further `metrics` in which its clients differ."""
    by_run: dict[str, dict[str, list[float]]] = {}
    # In `clients`, the column "loss" is the test loss, whereas the page plots the training loss.
    for metric in (name for name in metrics if name not in (f"{score_name}_mean", "loss")):
        for run_id, values in _client_scores(clients, metric.removesuffix("_mean")).items():
            if values[0] != values[-1]:
                by_run.setdefault(run_id, {})[metric] = values
    return by_run


def _client_scores(clients: pd.DataFrame, metric: str) -> dict[str, list[float]]:
    """Return each run's sorted per-client scores, given the rows of its last evaluation."""
    # The metric "precision" has the name of a setting, the floating-point precision. `load` renames
    # such a metric's column, in this case to "precision_metric".
    renamed = f"{metric}_metric"
    column = renamed if renamed in clients else metric
    # `reindex` selects the two columns, and fills a missing one with NaN instead of raising an
    # error. If the metric was not recorded, `dropna` thus leaves no rows.
    scored = clients.reindex(columns=["run_id", column]).dropna()
    by_run = {}
    for run_id, rows in scored.groupby("run_id"):
        # The ranks are evenly spaced from the worst client to the best.
        num_kept = min(len(rows), MAX_CLIENT_SCORES)
        ranks = np.linspace(0, len(rows) - 1, num_kept).round().astype(int)
        by_run[str(run_id)] = [*map(json_value, np.sort(rows[column])[ranks])]
    return by_run


def sites_of(clients: pd.DataFrame, metric: str) -> dict[str, Sites]:
    """Return the named clients of each run that has few enough to draw."""
    named = clients[clients["client_name"].notna() & (clients["data.clients"] <= MAX_NODES)]
    last = _last_evaluation(named)
    local_score = f"{metric}_own"  # the column with the score on a client's local test data
    columns = last.reindex(columns=["run_id", "client", "client_name", local_score])
    # `data.test_client` holds out a client, whose samples become the test set. The scores of such a
    # run say nothing about the data of the named clients, so they are not shown.
    if "data.test_client" in last:
        has_held_out_client = last["data.test_client"].fillna("") != ""
        columns.loc[has_held_out_client, local_score] = np.nan
    sites: dict[str, Sites] = {}
    for run_id, client, name, score in columns.itertuples(index=False):
        sites.setdefault(run_id, {})[int(client)] = name, json_value(score)
    return sites


def _last_evaluation(clients: pd.DataFrame) -> pd.DataFrame:
    """Select the rows of each run's last evaluated round."""
    return clients[clients["round"] == clients.groupby("run_id")["round"].transform("max")]
