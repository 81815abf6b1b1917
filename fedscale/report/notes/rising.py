"""Detect scores that were still rising at the last round, and tell that apart from noise.

Reports flag such configurations, because more rounds could change their ranking. The test looks at
a window of late evaluations. It fits a line to their scores against log₂ of the round, so that the
slope is the gain from doubling the number of rounds.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pandas as pd
from numpy.typing import NDArray

from fedscale.core.lazy import special
from fedscale.report.values import finals, scores
from fedscale.report.values.objective import Objective

MIN_GAIN = 0.01
"""The smallest slope that is reported; 0.01 is one point of accuracy for twice the rounds."""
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
    # `is_after_best` marks the rows that follow the best round that early stopping has chosen. More
    # rounds would not help a run that has such rows, so it gets no curve.
    peaked_runs = rounds.loc[finals.is_after_best(rounds), "run_id"]
    has_peaked = rounds["run_id"].isin(peaked_runs)
    is_used = values.notna() & (rounds["status"] == "completed") & ~has_peaked
    x = rounds.loc[is_used, "round"].to_numpy(float)
    y = values[is_used].to_numpy(float)
    positions = rounds.loc[is_used, ["run_id"]].groupby("run_id", observed=True).indices
    return {str(run_id): (x[rows], y[rows]) for run_id, rows in positions.items()}


def is_rising(seeds: Sequence[Curve]) -> bool:
    """Return whether a configuration's score still rises at the end, given each seed's curve."""
    if not seeds or min(len(x) for x, _ in seeds) < _MIN_EVALUATIONS:
        return False
    window = _late_rounds(seeds)
    if window is None:
        return False
    # `late_scores` is (seeds, evaluations in the window). Seeds with identical scores count once.
    late_scores = np.unique([y[np.isin(x, window)] for x, y in seeds], axis=0)

    # The noise of neighbouring evaluations is correlated, so they are averaged in blocks.
    blocks = np.array_split(np.arange(len(window)), min(_MAX_BLOCKS, len(window)))
    log_rounds = np.array([np.log2(window[block]).mean() for block in blocks])
    block_scores = np.column_stack([late_scores[:, block].mean(axis=1) for block in blocks])
    centred_scores = block_scores - block_scores.mean(axis=1, keepdims=True)
    return _has_significant_slope(log_rounds - log_rounds.mean(), centred_scores)


def _late_rounds(seed_curves: Sequence[Curve]) -> NDArray[np.float64] | None:
    """Return the rounds of the window, among those in which all seeds were evaluated.

    The window is the last quarter of training. It starts earlier if it would otherwise have fewer
    than `_MIN_EVALUATIONS`. The result is None if even the last half of training has too few.
    """
    rounds, _ = seed_curves[0]
    for x, _ in seed_curves[1:]:
        rounds = np.intersect1d(rounds, x)
    if len(rounds) < _MIN_EVALUATIONS:
        return None
    last_round = rounds[-1]
    latest_start = rounds[-_MIN_EVALUATIONS]  # A later start would leave too few evaluations.
    if latest_start < max(1, last_round / 2):
        return None
    start = min(0.75 * last_round, latest_start)
    return rounds[rounds >= start]


def _has_significant_slope(
    log_rounds: NDArray[np.float64], block_scores: NDArray[np.float64]
) -> bool:
    """Return whether the scores rise by enough, without levelling off, and by more than noise.

    Args:
        log_rounds: (blocks,), log₂ of the round, with a mean of 0.
        block_scores: (seeds, blocks), the scores, with a mean of 0 for each seed.
    """
    # 1. Every seed must rise, and the mean slope must reach `MIN_GAIN`. For centred data, the
    # least-squares slope is Σ t·y / Σ t².
    time_squares = log_rounds @ log_rounds
    slopes = block_scores @ log_rounds / time_squares
    slope = slopes.mean()
    if slope < MIN_GAIN or slopes.min() <= 0:
        return False

    # 2. The mean curve has levelled off if its second half has less than a third of that slope.
    second_half = slice((len(log_rounds) - 1) // 2, None)
    mean_curve = block_scores.mean(axis=0)
    late_slope = np.polyfit(log_rounds[second_half], mean_curve[second_half], deg=1)[0]
    if late_slope < slope / 3:
        return False

    # 3. The slope must pass a one-sided t-test. The fit has estimated one mean per seed and one
    # common slope, and each of these costs a degree of freedom.
    num_seeds = len(block_scores)
    degrees_of_freedom = block_scores.size - num_seeds - 1
    noise_variance = ((block_scores - slope * log_rounds) ** 2).sum() / degrees_of_freedom
    # Noise of the variance σ² gives one seed's slope the variance σ² / Σ t². If the seeds' slopes
    # differ by more than that, their observed variance is used instead.
    slope_variance = noise_variance / time_squares
    if num_seeds > 1:
        slope_variance = max(slope_variance, slopes.var(ddof=1))
    standard_error = np.sqrt(slope_variance / num_seeds)
    # `stdtrit` is the quantile function of Student's t distribution.
    critical_value = special.stdtrit(degrees_of_freedom, 1 - FALSE_ALARMS)
    return bool(slope > critical_value * standard_error)


def ranked_scores(rounds: pd.DataFrame, objective: Objective | None) -> pd.Series:
    """Return the task's score in each round, or the variant of it that the sweep maximizes.

    For example, a sweep may rank its runs by `accuracy_own_mean` instead of `accuracy_mean`.
    """
    task_scores = scores.round_scores(rounds)
    metric = scores.primary_metrics(rounds)[0]  # such as accuracy
    variants = scores.columns_of(metric)  # such as "accuracy_min" and "accuracy_own_mean"
    recorded_variants = {*variants} & {*rounds.columns}
    if objective and objective.sign > 0 and objective.column in recorded_variants:
        return rounds[objective.column].astype(float)
    return task_scores
