"""Detect scores that were still rising at the last round, and tell that apart from noise.

Reports flag such configurations, because more rounds could change their ranking. The test fits a
line to the late scores against log₂ of the round, so its slope is the gain from doubling the
rounds. `rounds` and `runs` are the tables from `fedscale.load`, with one row per round and per run.
Their dotted columns, such as `local.lr`, hold the run's settings.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np
import pandas as pd
from numpy.typing import NDArray
from scipy.special import stdtrit

from fedscale.report import _finals, _objective, legends, scores, tables

MIN_GAIN = 0.01
"""The gain from twice the rounds, extrapolated in the logarithm of the round, that is reported."""
FALSE_ALARMS = 0.002
"""The significance level of the test that the slope is positive."""
_MIN_EVALUATIONS = 4
"""The fewest evaluations in the window that give a slope and an estimate of its noise."""
_MAX_BLOCKS = 6
"""The window's evaluations are averaged in at most this many blocks."""

Curve = tuple[NDArray[np.float64], NDArray[np.float64]]
"""A run's evaluated rounds in increasing order, and its scores."""


def curves(rounds: pd.DataFrame, values: pd.Series) -> dict[str, Curve]:
    """Return each completed run's curve by run ID, given a score for each row of `rounds`."""
    # More rounds would not help a run whose best round was not its last.
    has_peaked = rounds["run_id"].isin(rounds.loc[_finals.is_after_best(rounds), "run_id"])
    known = values.notna() & (rounds["status"] == "completed") & ~has_peaked
    x = rounds.loc[known, "round"].to_numpy(float)
    y = values[known].to_numpy(float)
    positions = rounds[known].groupby("run_id", observed=True).indices
    return {str(run_id): (x[rows], y[rows]) for run_id, rows in positions.items()}


def is_rising(seeds: Sequence[Curve]) -> bool:
    """Return whether a configuration's score still rises at the end, given each seed's curve.

    The window is the last quarter of training, extended to four evaluations within the last half.
    Every seed must rise in it, by a significant mean slope that is worth `MIN_GAIN` and has not
    levelled off. Neighbouring evaluations are averaged first, because their noise is correlated.
    """
    if not seeds or min(len(x) for x, _ in seeds) < _MIN_EVALUATIONS:
        return False
    window = _late_rounds(seeds)
    if window is None:
        return False
    # `values` is (seeds, evaluations). Seeds with identical scores count once.
    values = np.unique([y[np.isin(x, window)] for x, y in seeds], axis=0)
    blocks = np.array_split(np.arange(len(window)), min(_MAX_BLOCKS, len(window)))
    time = np.array([np.log2(window[block]).mean() for block in blocks])
    values = np.column_stack([values[:, block].mean(axis=1) for block in blocks])
    return _has_significant_slope(time - time.mean(), values - values.mean(axis=1, keepdims=True))


def _late_rounds(seeds: Sequence[Curve]) -> NDArray[np.float64] | None:
    """Return the window's rounds that all seeds have evaluated, or None if there are too few."""
    rounds, _ = seeds[0]
    for x, _ in seeds[1:]:
        rounds = np.intersect1d(rounds, x)
    if len(rounds) < _MIN_EVALUATIONS:
        return None
    last_round = rounds[-1]
    latest_start = rounds[-_MIN_EVALUATIONS]  # A later start would leave too few evaluations.
    if latest_start < max(1, last_round / 2):  # The window must lie in the last half of training.
        return None
    return rounds[rounds >= min(0.75 * last_round, latest_start)]


def _has_significant_slope(time: NDArray[np.float64], values: NDArray[np.float64]) -> bool:
    """Test the least-squares slope of `values[seed, block]` over `time`. Both are centred."""
    slopes = values @ time / (time @ time)
    slope = slopes.mean()
    if slope < MIN_GAIN or slopes.min() <= 0:
        return False
    second_half = slice((len(time) - 1) // 2, None)
    late_slope = np.polyfit(time[second_half], values.mean(axis=0)[second_half], deg=1)[0]
    if late_slope < slope / 3:  # With under a third of its slope left, the curve has levelled off.
        return False
    # The fit has one mean per seed and one common slope.
    degrees_of_freedom = values.size - len(values) - 1
    variance = ((values - slope * time) ** 2).sum() / degrees_of_freedom / (time @ time)
    if len(slopes) > 1:  # Seeds may disagree by more than their residuals explain.
        variance = max(variance, slopes.var(ddof=1))
    standard_error = np.sqrt(variance / len(slopes))
    # This is a one-sided t-test; `stdtrit` is the quantile function of Student's t distribution.
    return bool(slope > stdtrit(degrees_of_freedom, 1 - FALSE_ALARMS) * standard_error)


def rising_rows(rounds: pd.DataFrame, runs: pd.DataFrame, keys: Sequence[str]) -> list[str]:
    """Return the names of the summary table's rows whose score still rises at the last round.

    `keys` are the settings by which the table distinguishes its rows.
    """
    curve_by_id = curves(rounds, _scores_to_test(rounds))
    if max((len(x) for x, _ in curve_by_id.values()), default=0) < _MIN_EVALUATIONS:
        return []
    # `by_run` has one row per run. Its `name` and the varied settings identify a row of the table.
    by_run, varied_keys = tables.compared_runs(rounds, keys, runs)
    setting_keys = tables.setting_keys(varied_keys)  # without "method"
    run_ids_by_row = by_run.groupby(["name", *setting_keys], dropna=False)["run_id"]
    titles = []
    for (name, *settings), run_ids in run_ids_by_row:
        if is_rising([curve_by_id[run_id] for run_id in run_ids if run_id in curve_by_id]):
            titles.append(_row_title(name, dict(zip(setting_keys, settings, strict=True))))
    return titles


def _scores_to_test(rounds: pd.DataFrame) -> pd.Series:
    """Return the task's score in each round, or the variant of it that the sweep maximizes.

    For example, a sweep may rank its runs by `accuracy_own_mean` instead of `accuracy_mean`.
    """
    task_scores = scores.round_scores(rounds)
    # The objective is the column by which the sweep ranks its runs; `sign` is 1 if it is maximized.
    objective = _objective.current(rounds)
    variants = scores.columns_of(scores.primary_metrics(rounds)[0])
    if objective and objective.sign > 0 and objective.column in {*variants} & {*rounds}:
        return rounds[objective.column].astype(float)
    return task_scores


def _row_title(name: object, settings: Mapping[str, object]) -> str:
    """Return a text such as "fedavg (local.lr=0.1)"."""
    title = tables.format_value(name)
    texts = {key: tables.format_value(value) for key, value in settings.items()}
    details = ", ".join(f"{legends.name(key)}={text}" for key, text in texts.items() if text)
    return f"{title} ({details})" if details else title
