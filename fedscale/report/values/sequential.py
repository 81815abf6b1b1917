"""Sequential confidence intervals, for sweeps that add seeds until a comparison is decided.

An ordinary 95 % interval assumes a fixed number of seeds. Checking it after every seed and stopping
once it excludes 0 gives far more than 5 % false positives. This module uses Student's interval at a
stricter level, so that the error rate over all checks and comparisons is at most 5 % (Armitage,
McPherson and Rowe, "Repeated significance tests on accumulating data", 1969; Jennison and Turnbull,
"Repeated confidence intervals for group sequential clinical trials", 1984).
`benchmarks/deciding.py` verifies this by simulation.

`half_width` computes the interval, `judge` turns it into a verdict on one comparison, and
`standings` judges all configurations of a sweep.
"""

from __future__ import annotations

import json
import math
from collections.abc import Sequence
from dataclasses import dataclass
from fractions import Fraction
from typing import Literal

import numpy as np
import pandas as pd

from fedscale.core.lazy import special
from fedscale.report.values import cross_validation
from fedscale.report.values.differences import (
    ERROR,
    MIN_SEEDS,
    ROUNDING_ERROR,
    comparisons,
    count_comparisons,
)
from fedscale.report.values.problems import DATASET
from fedscale.store.history import revisions
from fedscale.store.io import files

MARKER_FILE = "_until.json"
"""File that marks a sweep as having adaptive seeds, so that reports use sequential intervals."""

WORST_CLIENT = "worst client's score"
"""The column with each run's lowest client score, which `score_resolution` uses."""

MAX_SEEDS = 30
"""Maximum number of seeds per configuration."""

# If each check uses the significance level on the right, the chance of a false positive in any of
# the checks is the error rate on the left. For example, an overall rate of 5 % needs a level of
# 0.64 % per check. The levels come from 4,000,000 simulated series of normal differences.
_LEVELS = {
    1e-4: 6.93e-6,
    2e-4: 1.42e-5,
    5e-4: 3.84e-5,
    1e-3: 8.22e-5,
    2e-3: 1.76e-4,
    5e-3: 4.75e-4,
    1e-2: 1.02e-3,
    2e-2: 2.22e-3,
    5e-2: 6.40e-3,
}

_MAX_TEST_SAMPLES = 10**7
"""The largest test set whose size `score_resolution` can infer from an accuracy."""

# `Verdict` explains these words, except "not completed", which means that a run diverged or failed.
Outcome = Literal["better", "worse", "equal", "known", "undecided", "open", "not completed", ""]


@dataclass(frozen=True)
class Verdict:
    """The outcome so far of comparing a configuration with its baseline.

    Attributes:
        word: "better" or "worse" if the interval excludes 0; "equal" if both are deterministic and
            tie; "known" if the interval contains 0 and is as narrow as requested; "open" if more
            seeds are needed; "" for the baseline. "undecided" means that sampling stopped at the
            seed limit, or early because the observed difference was small relative to the noise. It
            is not evidence of equality: more seeds may still find a difference.
        half_width: Half-width of the difference's confidence interval.
    """

    word: Outcome
    half_width: float


def half_width(deviation: float, seeds: int, count: float = 1) -> float:
    """Return the half-width of the sequential confidence interval of a mean difference.

    The interval is wider than a t-interval, so it stays valid when checked after every new seed.

    Args:
        deviation: Standard deviation of the paired differences.
        seeds: Number of seeds. Below 3, the interval is infinite.
        count: Number of comparisons that share the 5 % error rate.
    """
    if seeds < MIN_SEEDS:
        return math.inf
    # The comparisons share the overall error rate, `ERROR`, equally (Bonferroni correction).
    log_error = math.log(ERROR / max(count, 1))
    # Look up the level per check for that error rate, by interpolating `_LEVELS` on log-log axes.
    log_errors = np.log(list(_LEVELS))
    log_levels = np.log(list(_LEVELS.values()))
    interpolated = np.interp(log_error, log_errors, log_levels)
    # Below the table's smallest error rate, `np.interp` returns the first level. The line is then
    # continued with the table's overall slope, which is conservative. Otherwise, this adds 0.
    slope = (log_levels[-1] - log_levels[0]) / (log_errors[-1] - log_errors[0])
    extrapolation = slope * min(0, log_error - log_errors[0])
    level = math.exp(interpolated + extrapolation)
    # `stdtrit` is the quantile function of Student's t distribution.
    return float(special.stdtrit(seeds - 1, 1 - level / 2)) * deviation / math.sqrt(seeds)


def judge(
    differences: Sequence[float], within: float, count: float = 1, resolution: float = 0.0
) -> Verdict:
    """Decide whether a configuration is better or worse than its baseline, or needs more seeds.

    Args:
        differences: The configuration's score minus the baseline's, for each seed.
        within: The confidence interval half-width to stop at; 0 waits for a clear difference.
        count: Number of comparisons that share the 5 % error rate.
        resolution: Lower bound on the standard deviation. Accuracy is a count, so differences can
            tie by chance; pass the value of one test sample unless both sides are deterministic.
    """
    num_seeds = len(differences)
    if num_seeds < MIN_SEEDS:
        return Verdict("open", math.inf)
    mean = float(np.mean(differences))
    deviation = max(float(np.std(differences, ddof=1)), resolution)
    direction: Outcome = "better" if mean > 0 else "worse"
    if deviation < ROUNDING_ERROR:  # Deterministic methods: more seeds would repeat the result.
        return Verdict("equal" if abs(mean) < ROUNDING_ERROR else direction, 0.0)
    margin = half_width(deviation, num_seeds, count)
    if abs(mean) > margin:
        return Verdict(direction, margin)
    if margin <= within:
        return Verdict("known", margin)
    # More seeds are futile if the mean would not be significant with `MAX_SEEDS` seeds, even if it
    # grew by one standard error.
    optimistic_mean = abs(mean) + deviation / math.sqrt(num_seeds)
    is_futile = optimistic_mean < half_width(deviation, MAX_SEEDS, count)
    # With a target width, sampling continues even then, because the interval still narrows.
    has_target_width = bool(within)
    if num_seeds >= MAX_SEEDS or (is_futile and not has_target_width):
        return Verdict("undecided", margin)
    return Verdict("open", margin)


def judge_folds(by_fold: cross_validation.FoldValues, within: float, count: float = 1) -> Verdict:
    """Like `judge`, for the differences of a cross-validation.

    More seeds narrow the interval over folds only a little, so a comparison stays open only if
    `MAX_SEEDS` seeds could decide it, or reach the half-width `within`.
    """
    by_seed = [*by_fold.means.values()]
    num_seeds = len(by_seed)
    if num_seeds < MIN_SEEDS:
        return Verdict("open", math.inf)
    mean = float(np.mean(by_seed))
    deviation = float(np.std(by_seed, ddof=1))
    margin = cross_validation.wider(
        by_fold.half_width(count), half_width(deviation, num_seeds, count)
    )
    if margin == 0:
        return Verdict("equal", 0.0)
    if abs(mean) > margin:
        return Verdict("better" if mean > 0 else "worse", margin)
    if margin <= within:
        return Verdict("known", margin)
    over_folds = by_fold.half_width(count, MAX_SEEDS)
    over_seeds = half_width(deviation, MAX_SEEDS, count)
    optimistic_mean = abs(mean) + deviation / math.sqrt(num_seeds)
    may_decide = abs(mean) > over_folds and optimistic_mean > over_seeds
    may_narrow = cross_validation.wider(over_folds, over_seeds) <= within
    is_open = num_seeds < MAX_SEEDS and (may_decide or may_narrow)
    return Verdict("open" if is_open else "undecided", margin)


@dataclass(frozen=True)
class Standing:
    """The statistical comparison of one configuration with its baseline.

    It holds the configuration's runs, the baseline's runs (`others`) and the test's outcome. In a
    cross-validation, these are the runs of all folds.
    """

    runs: pd.DataFrame
    others: pd.DataFrame
    verdict: Verdict


def standings(runs: pd.DataFrame, keys: Sequence[str], within: float) -> list[Standing]:
    """Test whether each configuration of a sweep is better or worse than its baseline.

    Args:
        runs: One row per run, as `tables.compared_runs` returns.
        keys: The names of the settings that distinguish configurations.
        within: The confidence interval half-width to stop at; 0 waits for a clear difference.
    """
    # `runs` has each run's settings, its `name` (method or label), its `score` (higher is better)
    # and its `difference` from the baseline run with the same seed.
    compared = comparisons(runs, keys)
    num_comparisons = count_comparisons(runs, compared, keys)
    folds_by_dataset = cross_validation.of_table(runs)
    standings = []
    for comparable, baseline in compared:
        for _, configuration in comparable.groupby(["name", *keys], dropna=False):
            verdict = _judge_configuration(
                configuration, baseline, within, num_comparisons, folds_by_dataset
            )
            standings.append(Standing(configuration, baseline, verdict))
    return standings


def _judge_configuration(
    runs: pd.DataFrame,
    baseline: pd.DataFrame,
    within: float,
    num_comparisons: int,
    folds_by_dataset: cross_validation.FoldsByDataset,
) -> Verdict:
    """Return the verdict on one configuration's `runs`, which is "" if there is nothing to test."""
    is_unscored = runs["score"].isna().all() and runs["status"].eq("completed").all()
    is_baseline = runs.index.isin(baseline.index).all()
    if baseline.empty or is_unscored or is_baseline:
        return Verdict("", math.nan)
    if runs["status"].isin(["diverged", "failed"]).any():
        return Verdict("not completed", math.nan)
    if folds_by_dataset and (folds := folds_by_dataset.get(runs[DATASET].iloc[0])):
        own, others = (
            cross_validation.values_of(side, "score", folds) for side in (runs, baseline)
        )
        return judge_folds(own.minus(others), within, num_comparisons)
    differences = [*runs["difference"].dropna()]
    both = pd.concat([runs, baseline])
    # Without the column `WORST_CLIENT`, the score stands in.
    worst_client_scores = both.get(WORST_CLIENT, both["score"])
    resolution = score_resolution(runs["score"], baseline["score"], worst_client_scores)
    return judge(differences, within, num_comparisons, resolution)


def score_resolution(scores: pd.Series, baseline: pd.Series, worst: pd.Series) -> float:
    """Estimate how much one test sample changes the accuracy: 1/N for N test samples.

    N is not stored, so it is inferred as the common denominator of the observed accuracies. The
    result is about 0 for a continuous metric, and 0 if the scores do not vary between seeds.

    Args:
        scores: A configuration's score for each seed.
        baseline: The baseline's scores.
        worst: The worst client's score in the runs of both, which is not an average.
    """
    varies_between_seeds = any(side.std() > ROUNDING_ERROR for side in (scores, baseline))
    if not varies_between_seeds:
        return 0.0
    # One client's accuracy is a multiple of 1/N, whereas an average over clients has finer steps.
    # The worst client's scores are therefore preferred. However, that client may be stuck at chance
    # level, and fewer than three distinct values say too little about N.
    values = worst.dropna()
    if values.nunique() < 3:
        values = pd.concat([scores, baseline]).dropna()
    values = values[np.isfinite(values)]
    # N is the least common multiple of the denominators. For example, 0.815 = 163/200 and
    # 0.812 = 203/250 give N = 1000.
    fractions = (Fraction(value).limit_denominator(_MAX_TEST_SAMPLES) for value in values)
    return 1 / math.lcm(*(fraction.denominator for fraction in fractions))


def verdicts_by_run(runs: pd.DataFrame, keys: Sequence[str], within: float) -> pd.DataFrame:
    """Return, per run, how its configuration compares with the baseline over all seeds.

    The columns are `verdict` (such as "better" or "worse") and the confidence interval's
    `half_width`. `within` is the target half-width.
    """
    verdicts = pd.DataFrame({"verdict": "", "half_width": math.nan}, index=runs.index)
    for standing in standings(runs, keys, within):
        verdicts.loc[standing.runs.index, "verdict"] = standing.verdict.word
        verdicts.loc[standing.runs.index, "half_width"] = standing.verdict.half_width
    return verdicts


def save_precision(folder: str, within: float) -> None:
    """Save the confidence interval half-width at which a sweep stops adding seeds."""
    revisions.write(folder, MARKER_FILE, json.dumps({"within": within}).encode())


def load_precision(folder: files.Place) -> float | None:
    """Return the confidence interval half-width at which a sweep stops adding seeds.

    Return None if the sweep's seeds were fixed in advance.
    """
    content = revisions.read(folder, MARKER_FILE)
    return None if content is None else float(json.loads(content)["within"])
