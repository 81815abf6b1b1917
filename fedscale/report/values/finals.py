"""Reduce each completed run's per-round results to the final values that all outputs show.

`rounds` is the table from `fedscale.load`, with one row per run and round. Its dotted columns, such
as `local.lr`, hold the run's settings. Only some rounds have an evaluation. `done` is the part of
`rounds` that belongs to completed runs. A run with early stopping trains past its best round, and
those later rounds are not its result.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence
from functools import reduce
from operator import add

import numpy as np
import pandas as pd

from fedscale.report.values import scores
from fedscale.report.values.rank import LOST
from fedscale.tasks.measures import BEST_ROUND

COUNTERS = ("bytes_sent", "bytes_downloaded", "gradient_steps")
"""These columns hold a round's sum over the clients, and are shown per active client."""
TOTAL = "total_"
"""The prefix that names the running total of a counter."""
TOTALS = {
    **{TOTAL + name: (name,) for name in COUNTERS},
    "total_bytes_exchanged": ("bytes_sent", "bytes_downloaded"),
}
"""The counters that each running total adds up."""
SCORE_SETTINGS = ("task.measures", "early_stopping.name")
"""The settings that say which column and which round hold a run's score."""
_AVERAGED = (*COUNTERS, "train_seconds", "merge_seconds", "measure_seconds")
CUMULATIVE = ("privacy_epsilon", "sim_seconds", *TOTALS)


def totals_of(columns: Collection[str]) -> list[str]:
    """Return the running totals that can be computed from some columns of `rounds`."""
    return [name for name, counters in TOTALS.items() if {*counters} <= {*columns}]


def completed_metrics(rounds: pd.DataFrame, names: Iterable[str]) -> pd.DataFrame:
    """Return the completed runs' rounds, with only the columns behind their score and `names`.

    Selecting rows copies them, and all columns of a large sweep take gigabytes.
    """
    needed = ["run_id", "status", "round", "active_clients", BEST_ROUND, *SCORE_SETTINGS]
    needed += [score.mean for score in scores.primary_metrics(rounds)]
    needed += [column for name in names for column in TOTALS.get(name, [name])]
    return rounds.filter([*dict.fromkeys(needed)])[rounds["status"] == "completed"]


def final_values(rounds: pd.DataFrame, names: Iterable[str], last: int = 1) -> pd.DataFrame:
    """Return the final value of each of the columns `names`, with one row per completed run.

    A metric is averaged over the `last` evaluations, which early stopping ends at the best round. A
    cost per round is averaged over the whole run, and a running total keeps its last value. The
    index holds the run IDs.
    """
    names = [*names]
    return of_completed(completed_metrics(rounds, names), names, last)


def of_completed(done: pd.DataFrame, names: Sequence[str], last: int = 1) -> pd.DataFrame:
    """Return `final_values`, given only the rounds of completed runs."""
    positions, run_ids = done["run_id"].factorize()  # Numbers are faster to group by.
    done = done.assign(run_id=positions)
    costs = {name: by_round(done, name) for name in names if name in (*_AVERAGED, *CUMULATIVE)}
    by_run = pd.DataFrame(costs, index=done.index, copy=False).groupby(positions)
    finals = {
        name: by_run[name].mean() if name in _AVERAGED else by_run[name].last() for name in costs
    }
    finals |= _final_metrics(done, [name for name in names if name not in costs], last)
    table = pd.DataFrame({name: finals[name] for name in names}, index=range(len(run_ids)))
    return table.set_axis(pd.Index(run_ids, name="run_id"))


def _final_metrics(done: pd.DataFrame, names: Sequence[str], last: int) -> dict[str, pd.Series]:
    """Return each metric's mean over a run's last evaluations, by run.

    A method may record a value only in rounds without an evaluation. Such a run uses the rounds
    that have the value instead.
    """
    metrics = done[["run_id", *dict.fromkeys(names)]]
    is_kept = ~is_after_best(done)
    evaluated = metrics[is_kept & scores.round_scores(done).notna()]
    means = _means_of_last(evaluated, last)
    counts = evaluated.groupby("run_id").count().reindex(done["run_id"].unique(), fill_value=0)
    finals = {}
    for name in names:
        finals[name] = means[name]
        if len(lacking := counts.index[counts[name] == 0]):
            is_used = is_kept & metrics[name].notna() & metrics["run_id"].isin(lacking)
            others = _means_of_last(metrics.loc[is_used, ["run_id", name]], last)
            finals[name] = means[name].reindex(counts.index).fillna(others[name])
    return finals


def _means_of_last(rows: pd.DataFrame, last: int) -> pd.DataFrame:
    last_rows = rows.groupby("run_id").tail(last).set_index("run_id")
    return last_rows.astype(float).groupby("run_id").mean()


def is_after_best(records: pd.DataFrame) -> pd.Series:
    """Return which rows of `rounds` or `clients` follow the round that early stopping chose."""
    if BEST_ROUND not in records:
        return pd.Series(data=False, index=records.index)
    best = records.groupby("run_id", observed=True)[BEST_ROUND].transform("max")
    # Without early stopping, a column of this name belongs to custom code.
    return _stops_early(records) & (records["round"] > best)


def until_best(records: pd.DataFrame) -> pd.DataFrame:
    """Return the rows of `rounds` or `clients` up to the round that is each run's result."""
    return records[~is_after_best(records)]


def _stops_early(records: pd.DataFrame) -> pd.Series:
    """Return which rows belong to runs with early stopping; the column is absent if none do."""
    return records.filter(["early_stopping.name"]).notna().any(axis=1)


def reported_round(rounds: pd.DataFrame, last: int = 1) -> str:
    """Return a caption's words for the evaluations that `final_values` uses."""
    final = "final evaluation" if last == 1 else f"mean of the last {last} evaluations"
    stops_early = _stops_early(rounds)
    if not stops_early.any():
        return final
    best_round = "the best round (chosen on validation data)"
    best = f"evaluation of {best_round}" if last == 1 else f"{final} up to {best_round}"
    if stops_early.all():
        return best
    return f"{final} or, with early stopping, {best}"


def by_round(done: pd.DataFrame, name: str) -> pd.Series:
    """Return the value of `name` in each round.

    A counter is divided by the number of active clients, and `total_<counter>` is its running sum.
    Any other name is a column of `done`.
    """
    if name in COUNTERS:
        return done[name].astype(float) / done["active_clients"].where(done["active_clients"] > 0)
    if name in TOTALS:
        return reduce(add, (running_total(done, counter) for counter in TOTALS[name]))
    return done[name].astype(float)


def running_total(done: pd.DataFrame, name: str) -> pd.Series:
    """Return a column's sum up to each round. It is NaN for a run that lacks any round's value."""
    counts = pd.DataFrame({"count": done[name].astype(float), "round": done["round"]}, copy=False)
    by_run = counts.groupby(done["run_id"], sort=False)
    is_complete = by_run["count"].transform("count") >= by_run["round"].transform("max")
    return by_run["count"].cumsum().where(is_complete).rename(name)


def values_at(rounds: pd.DataFrame, name: str, number: int) -> pd.Series:
    """Return a metric in round `number` by run ID, for completed and unfinished runs with one."""
    is_used = (rounds["round"] == number) & ~rounds["status"].isin(LOST)
    in_round = rounds.loc[is_used, ["run_id", name]]
    return in_round[name].astype(float).set_axis(in_round["run_id"]).dropna()


def target_suffixes(target: float | Sequence[float] | None) -> dict[float, str]:
    """Return the ending of each target's column names: "@80" among several, and otherwise ""."""
    targets = [] if target is None else [*dict.fromkeys(np.ravel(target).tolist())]
    return {value: f"@{value:.12g}" if len(targets) > 1 else "" for value in targets}


def costs_to_target(rounds: pd.DataFrame, target: float) -> pd.DataFrame:
    """Return the rounds and bytes that each completed run needed to reach `target`, by run ID.

    Runs that never reach it are omitted.
    """
    done = completed_metrics(rounds, ["bytes_sent"]).sort_values("round", kind="stable")
    # `factor` converts a stored score to displayed units, such as 0.8 to 80 %.
    thresholds = {score.name: target / score.factor for score in scores.primary_metrics(done)}
    # `metric_names` gives the name of each row's score, which can differ between tasks.
    margin = scores.round_scores(done) - scores.metric_names(done).map(thresholds)
    cost_columns: dict[str, pd.Series | int] = {
        "target.rounds": done["round"],
        "target.bytes": running_total(done, "bytes_sent"),
        "target.reached": 1,  # The summary table counts the runs that have this value.
    }
    costs = done[["run_id"]].assign(**cost_columns)
    reached = costs[margin >= -1e-7]  # Scores may have been rounded to float32.
    first_reached = reached.drop_duplicates("run_id")  # The rows are sorted by round.
    return first_reached.set_index("run_id")
