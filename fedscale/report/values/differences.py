"""Compute each run's score difference from a baseline run with the same seed and setup.

`comparisons` splits the runs into groups that can be compared, and chooses a baseline in each. If
the sweep declares a baseline, called a reference, that one is used. Otherwise, the baseline is the
group's best configuration, where a configuration is a method with one value of each swept setting.
The other functions compute the differences, their confidence intervals and the table's caption.

In all functions, `keys` are the names of the swept settings, and `runs` is a table with one row per
run. Its columns include the settings, `seed`, `name` (the method or its label), `score` (higher is
better) and `reference` (whether the run belongs to a reference).
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd

from fedscale.core.lazy import special
from fedscale.report.values import problems, rank
from fedscale.store.experiments import defines_experiment

TOP_LEVEL_KEYS = ("rounds", "precision", "diagnostics")
"""The settings that affect results and have no dot in their key, unlike `data.name`."""
ERROR = 0.05
"""Family-wise error rate: the probability that any interval of a table misses its true value."""
MIN_SEEDS = 3
"""The fewest seeds for which a difference gets an interval."""
SEED_SCORE = "seed's score"
"""In a table that averages folds, the column with the mean score over the folds of a run's seed."""
TRIAL = "search.trial"
"""The column with the number of a run's trial, which only the runs of a search have."""
ROUNDING_ERROR = 1e-12
"""A smaller spread or difference of scores counts as 0."""

type Comparisons = list[tuple[pd.DataFrame, pd.DataFrame]]
"""Each group of comparable runs, with the baseline's runs among them."""


def _split(runs: pd.DataFrame, keys: list[str]) -> list[pd.DataFrame]:
    """Group the runs by their values of `keys`. Without keys, all runs form one group."""
    if not keys:
        return [runs]
    return [group for _, group in runs.groupby(keys, dropna=False, sort=False)]


def _split_by_data(runs: pd.DataFrame, keys: list[str]) -> list[pd.DataFrame]:
    """Like `_split`, but runs on different datasets never share a group."""
    return _split(runs, [*keys, problems.DATASET] if problems.DATASET in runs else keys)


def condition_keys(runs: pd.DataFrame, keys: Sequence[str]) -> list[str]:
    """Return the settings in `keys` that describe experimental conditions rather than a method.

    Examples are the dataset and the topology. A setting such as `rounds` is excluded if each method
    has just one value of it, as when a one-shot method is compared with FedAvg.
    """
    if not keys:
        return []
    # `most_values[key]` is the largest number of values of `key` that any one method was run with.
    most_values = runs.groupby("name")[[*keys]].nunique().max()
    fixed_by_method = [key for key in TOP_LEVEL_KEYS if key in keys and most_values[key] < 2]
    conditions = [key for key in keys if defines_experiment(key) or key in ("case", "diagnostics")]
    return [key for key in conditions if key not in fixed_by_method]


def _methods_overlap(runs: pd.DataFrame, keys: Sequence[str]) -> bool:
    """Return whether at least two methods were run under the same experimental conditions."""
    groups = _split(runs, condition_keys(runs, keys))
    return any(group["name"].nunique() > 1 for group in groups)


def _is_shared_setting(runs: pd.DataFrame, key: str) -> bool:
    """Return whether every value of the setting `key` was run with at least two methods.

    This holds for `local.lr` if two methods share a grid of learning rates, but not if each method
    has its own rate.
    """
    methods_per_value = runs.groupby(key, dropna=False)["name"].nunique()
    return bool(methods_per_value.min() > 1)


def keys_to_match(runs: pd.DataFrame, keys: Sequence[str]) -> list[str]:
    """Return the settings in which a run must equal its baseline, if there is no reference."""
    conditions = condition_keys(runs, keys)
    if _methods_overlap(runs, keys):
        shared_settings = [key for key in keys if _is_shared_setting(runs, key)]
        return [key for key in keys if key in conditions or key in shared_settings]
    if runs["name"].nunique() < 2:  # All configurations of a single method are compared.
        return []
    # No two methods have the same conditions, so requiring all conditions to match would leave no
    # methods to compare. Only the data must be the same.
    return [key for key in conditions if key.startswith("data.")]


def _best(runs: pd.DataFrame, differing_keys: list[str]) -> pd.DataFrame:
    """Return the runs of the configuration with the best mean score.

    The result is empty if fewer than two configurations have a score. Means use the seeds that all
    configurations share, if any. Configurations with a failed or diverged seed rank last, and so do
    those with too few seeds for an interval.
    """
    # Runs that agree in `differing_keys` are one configuration, and get the same number.
    configuration = runs.groupby(differing_keys, dropna=False).ngroup()
    # This table has one row per configuration and one column per seed.
    seed_scores = runs.get(SEED_SCORE, runs["score"])
    by_seed = seed_scores.groupby([configuration, runs["seed"]]).mean().dropna().unstack()
    if len(by_seed) < 2:
        return runs[:0]
    if "status" in runs:
        failed_runs = runs["status"].isin(rank.LOST)
        has_failed_seed = by_seed.index.isin(configuration[failed_runs])
        if not has_failed_seed.all():
            by_seed = by_seed[~has_failed_seed]
    has_enough_seeds = by_seed.count(axis=1) >= MIN_SEEDS
    if has_enough_seeds.sum() > 1:
        by_seed = by_seed[has_enough_seeds].dropna(axis=1, how="all")
    on_common_seeds = by_seed.dropna(axis=1)
    if not on_common_seeds.empty:
        by_seed = on_common_seeds
    trials = runs[TRIAL].groupby(configuration).min() if TRIAL in runs else None
    best = rank.best_first(by_seed.mean(axis=1), trials=trials)[0]
    return runs[configuration == best]


def _groups_with_best(runs: pd.DataFrame, keys: Sequence[str]) -> Comparisons:
    """Return (group, baseline runs) pairs in which the baseline is the best configuration."""
    # The runs of a group agree in `matching_keys`, and its configurations differ in the others.
    matching_keys = keys_to_match(runs, keys)
    differing_keys = ["name", *(key for key in keys if key not in matching_keys)]
    if len(runs[differing_keys].drop_duplicates()) < 2:
        return [(runs, runs[:0])]  # There is nothing to compare, so the baseline has no runs.
    return [(group, _best(group, differing_keys)) for group in _split_by_data(runs, matching_keys)]


def _comparisons_in_task(runs: pd.DataFrame, keys: Sequence[str]) -> Comparisons:
    """Return the (group, baseline runs) pairs of one task; a group may have no baseline runs."""
    references = runs[runs["reference"]]
    if len(references) == 0:
        return _groups_with_best(runs, keys)
    name = references["name"].min()  # the alphabetically first reference
    baseline = references[references["name"] == name]
    # If the reference was run with several values of a setting, such as 10 and 100 rounds, each
    # value gets its own group. A run is then compared with the reference at the same value.
    varying = [key for key in keys if baseline[key].nunique(dropna=False) > 1]
    pairs = []
    for group in _split_by_data(runs, varying):
        reference = group[group["reference"] & (group["name"] == name)]
        is_comparable = problems.shares_partition(group, reference)
        pairs.append((group[is_comparable], reference))
        if not is_comparable.all():
            others = group[~is_comparable]
            pairs += [(part, part[:0]) for part in _split(others, condition_keys(others, keys))]
    return pairs


def comparisons(runs: pd.DataFrame, keys: Sequence[str]) -> Comparisons:
    """Split runs into comparable groups and return (group, baseline runs within it) pairs.

    If the sweep declares baselines, the alphabetically first one is used. Otherwise the baseline is
    the best method in the same experimental setup, or the best configuration of the only method.

    Args:
        runs: One row per run, as `tables.compared_runs` returns.
        keys: The names of the settings that distinguish configurations.
    """
    # Different tasks are never compared. The column `measure` names the metric of a run's task.
    tasks = [runs] if runs.empty else _split(runs, ["measure"])
    return [pair for task in tasks for pair in _comparisons_in_task(task, keys)]


def paired(scores: pd.Series, baseline: pd.Series) -> pd.Series:
    """Subtract the baseline's score at the same seed, which both series have as their index."""
    return scores.astype(float) - baseline.astype(float).reindex(scores.index).to_numpy()


def _subtract(runs: pd.DataFrame, baseline: pd.DataFrame) -> pd.Series:
    """Return each run's paired difference, which is NaN for the baseline's own runs."""
    has_folds = problems.AVERAGED_FOLD in runs and runs[problems.AVERAGED_FOLD].notna().all()
    pairing = ["seed", problems.AVERAGED_FOLD] if has_folds else ["seed"]
    if baseline.duplicated(pairing).any():  # The pairing would be ambiguous.
        return pd.Series(np.nan, runs.index)
    values = paired(runs.set_index(pairing)["score"], baseline.set_index(pairing)["score"])
    is_baseline = runs.index.isin(baseline.index)
    return values.set_axis(runs.index).where(~is_baseline)


def differences(runs: pd.DataFrame, keys: Sequence[str]) -> pd.Series:
    """Return each run's score minus its baseline's at the same seed, or NaN without a baseline."""
    return pd.concat([_subtract(group, baseline) for group, baseline in comparisons(runs, keys)])


def count_comparisons(runs: pd.DataFrame, compared: Comparisons, keys: Sequence[str]) -> int:
    """Return how many comparisons share a table's error rate, given the runs' `comparisons`.

    A reference is compared with each other configuration. Without one, the baseline is chosen by
    its results, so any pair of configurations could have been reported, and all pairs count.
    """
    configuration_counts = [
        _count_configurations(group, keys) for group, baseline in compared if len(baseline)
    ]
    if runs["reference"].any():
        return sum(n - 1 for n in configuration_counts)
    return sum(n * (n - 1) // 2 for n in configuration_counts)


def _count_configurations(runs: pd.DataFrame, keys: Sequence[str]) -> int:
    """Count those with enough seeds for an interval, or all if there are no two of them yet."""
    num_seeds = runs.groupby(["name", *keys], dropna=False)["seed"].nunique()
    with_interval = int((num_seeds >= MIN_SEEDS).sum())
    return len(num_seeds) if with_interval < 2 else with_interval


def critical_value(seeds: Any, count: float) -> Any:
    """Return the half-width, in standard errors, of one of `count` simultaneous t-intervals.

    The Bonferroni correction needs no equal variances, which methods rarely have.
    """
    # `stdtrit(degrees of freedom, p)` is the quantile function of Student's t distribution. The
    # error rate is divided among the intervals, and between the two tails of each.
    return special.stdtrit(seeds - 1, 1 - ERROR / 2 / max(count, 1))


def half_width(paired_differences: pd.Series | np.ndarray, count: float) -> float:
    """Return the half-width of the t-interval of a mean difference, one of `count` in a table.

    It is NaN for two seeds, where it would span 13 standard errors, and for identical differences,
    because deterministic methods repeat a single measurement.
    """
    values = np.asarray(paired_differences, float)
    values = values[~np.isnan(values)]
    if len(values) < MIN_SEEDS:
        return np.nan
    error = values.std(ddof=1) / np.sqrt(len(values))
    if error > ROUNDING_ERROR:
        return float(critical_value(len(values), count) * error)
    return np.nan


def unpaired(compared: Comparisons, keys: Sequence[str]) -> list[str]:
    """Return the methods that cannot be compared with their baseline, having no seed in common."""
    names: list[str] = []
    for group, baseline in compared:
        if len(baseline) == 0:
            continue
        others = group[group["score"].notna() & ~group.index.isin(baseline.index)]
        others = others.assign(is_paired=others["seed"].isin(baseline["seed"]))
        is_paired = others.groupby(["name", *keys], dropna=False)["is_paired"].any()
        names += map(str, is_paired.index.get_level_values("name")[~is_paired])
    return list(dict.fromkeys(names))


def describe_baseline(runs: pd.DataFrame, keys: Sequence[str]) -> str:
    """Return caption text naming what runs are compared with, such as "the best method"."""
    if runs["reference"].any():
        return str(runs.loc[runs["reference"], "name"].min())
    matching_keys = keys_to_match(runs, keys)
    # The table has one row per configuration. A swept setting that may differ within a group gives
    # a method several rows there. A top-level setting does not, because it is left out of the
    # matching keys only if each method has a single value of it.
    has_one_row_per_method = {*keys} <= {*matching_keys, *TOP_LEVEL_KEYS}
    compares_methods = _methods_overlap(runs, keys) and has_one_row_per_method
    best = "the best method" if compares_methods else "the best row"
    if not matching_keys and len(_split_by_data(runs, [])) > 1:
        return f"{best} on the same dataset"
    return f"{best} at the same {', '.join(matching_keys)}" if matching_keys else best
