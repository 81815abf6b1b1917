"""Compute each run's score difference from a baseline run with the same seed and setup.

Runs of different tasks are never compared, because their metrics differ.

Here `runs` has one row per run, with its settings, `seed`, `name` (its method or label), `score`
(higher is better) and `measure` (the name of its task's metric). `reference` marks the baselines
that the sweep declares, and `keys` are the swept settings.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import pandas as pd
from scipy.special import stdtrit

TOP_LEVEL_KEYS = ("rounds", "precision", "diagnostics")
"""Top-level settings that affect results. All other settings have dotted keys."""
_CONDITIONS = ("case", "data.", "backbone.", "graph.", "warm_start.", *TOP_LEVEL_KEYS)
"""Prefixes of the keys that describe experimental conditions rather than a method."""
ERROR = 0.05
"""Family-wise error rate: the probability that any interval of a table misses its true value."""
MIN_SEEDS = 3
"""The fewest seeds for which a difference gets an interval."""
_ROUNDING_ERROR = 1e-12
"""A smaller spread or difference of scores counts as 0."""


def count_comparisons(runs: pd.DataFrame, keys: Sequence[str]) -> int:
    """Return how many comparisons share a table's error rate.

    A reference is compared with each other configuration. Without one, the baseline is chosen by
    its results, so any pair of configurations could have been reported, and all pairs count.
    """
    sizes = [
        subset.groupby(["name", *keys], dropna=False).ngroups
        for subset, baseline in comparisons(runs, keys)
        if len(baseline)
    ]
    if runs["reference"].any():
        return sum(size - 1 for size in sizes)
    return sum(size * (size - 1) // 2 for size in sizes)


def critical_value(seeds: Any, count: int) -> Any:
    """Return the half-width, in standard errors, of one of `count` simultaneous t-intervals.

    The Bonferroni correction needs no equal variances, which methods rarely have.
    """
    # `stdtrit` is the quantile function of Student's t distribution.
    return stdtrit(seeds - 1, 1 - ERROR / 2 / max(count, 1))


def half_width(paired_differences: pd.Series, count: int) -> float:
    """Return the half-width of the t-interval of a mean difference, one of `count` in a table.

    It is NaN for two seeds, where it would span 13 standard errors, and for identical differences,
    because deterministic methods repeat a single measurement.
    """
    values = paired_differences.to_numpy(float)
    values = values[~np.isnan(values)]
    if len(values) < MIN_SEEDS:
        return np.nan
    error = values.std(ddof=1) / np.sqrt(len(values))
    if error > _ROUNDING_ERROR:
        return float(critical_value(len(values), count) * error)
    return np.nan


def paired(scores: pd.Series, baseline: pd.Series) -> pd.Series:
    """Subtract the baseline's score at the same seed, which both series have as their index."""
    return scores.astype(float) - baseline.astype(float).reindex(scores.index).to_numpy()


def differences(runs: pd.DataFrame, keys: Sequence[str]) -> pd.Series:
    """Return each run's score minus its baseline's at the same seed, or NaN without a baseline."""
    return pd.concat([_subtract(subset, baseline) for subset, baseline in comparisons(runs, keys)])


def comparisons(runs: pd.DataFrame, keys: Sequence[str]) -> list[tuple[pd.DataFrame, pd.DataFrame]]:
    """Split runs into comparable groups and return (group, baseline runs within it) pairs.

    If the sweep declares baselines, the alphabetically first one is used. Otherwise the baseline is
    the best method in the same experimental setup, or the best configuration of the only method.

    Args:
        runs: One row per run, as `tables.compared_runs` returns.
        keys: The names of the settings that distinguish configurations.
    """
    tasks = [runs] if runs.empty else [subset for _, subset in runs.groupby("measure", sort=False)]
    return [pair for subset in tasks for pair in _comparisons_in_task(subset, keys)]


def _comparisons_in_task(
    runs: pd.DataFrame, keys: Sequence[str]
) -> list[tuple[pd.DataFrame, pd.DataFrame]]:
    """Return the (group, baseline runs) pairs of one task; a group may have no baseline runs."""
    references = runs[runs["reference"]]
    if len(references):
        name = references["name"].min()
        baseline = references[references["name"] == name]
        # A reference may itself vary, for example in its number of rounds.
        varying = [key for key in keys if baseline[key].nunique(dropna=False) > 1]
        return [
            (group, group[group["reference"] & (group["name"] == name)])
            for group in _split(runs, varying)
        ]
    # The runs of a group agree in `matching_keys`, and its configurations differ in the others.
    matching_keys = _matching_keys(runs, keys)
    differing_keys = ["name", *(key for key in keys if key not in matching_keys)]
    if len(runs[differing_keys].drop_duplicates()) < 2:  # There is nothing to compare.
        return [(runs, runs[:0])]
    return [(group, _best(group, differing_keys)) for group in _split(runs, matching_keys)]


def _split(runs: pd.DataFrame, keys: list[str]) -> list[pd.DataFrame]:
    """Return the groups of runs that agree in the settings `keys`, of which there may be none."""
    if not keys:
        return [runs]
    return [group for _, group in runs.groupby(keys, dropna=False, sort=False)]


def _condition_keys(runs: pd.DataFrame, keys: Sequence[str]) -> list[str]:
    """Return the settings in `keys` that describe the experimental setup rather than a method.

    Examples are the dataset and the topology. A setting such as `rounds` is excluded if each method
    has just one value of it, as when a one-shot method is compared with FedAvg.
    """
    if not keys:
        return []
    # For each key, this is the largest number of values that any one method has.
    values_per_method = runs.groupby("name")[[*keys]].nunique().max()
    per_method = [key for key in TOP_LEVEL_KEYS if key in keys and values_per_method[key] < 2]
    return [key for key in keys if key.startswith(_CONDITIONS) and key not in per_method]


def _methods_overlap(runs: pd.DataFrame, keys: Sequence[str]) -> bool:
    """Return whether two or more methods share the same experimental settings, such as the data."""
    groups = _split(runs, _condition_keys(runs, keys))
    return any(group["name"].nunique() > 1 for group in groups)


def _matching_keys(runs: pd.DataFrame, keys: Sequence[str]) -> list[str]:
    """Return the settings that must be equal for a run to be compared with a baseline.

    These are the settings that define the experiment (such as the data), plus any swept setting for
    which several methods were run at every value. For example, `local.lr` must be equal if two
    methods share a grid of learning rates, but not if each has its own rate. If no two methods were
    run on the same experiment, only the data settings must be equal.
    """
    conditions = _condition_keys(runs, keys)
    if _methods_overlap(runs, keys):
        # For each key, this is the number of methods at the value that the fewest were run with.
        fewest = {key: runs.groupby(key, dropna=False)["name"].nunique().min() for key in keys}
        return [key for key in keys if key in conditions or fewest[key] > 1]
    if runs["name"].nunique() < 2:  # All configurations of a single method are compared.
        return []
    return [key for key in conditions if key.startswith("data.")]


def unpaired(runs: pd.DataFrame, keys: Sequence[str]) -> list[str]:
    """Return the methods that cannot be compared with their baseline, having no seed in common."""
    names: list[str] = []
    for subset, baseline in comparisons(runs, keys):
        if len(baseline) == 0:
            continue
        others = subset[subset["score"].notna() & ~subset.index.isin(baseline.index)]
        for (name, *_), configuration in others.groupby(["name", *keys], dropna=False):
            if not configuration["seed"].isin(baseline["seed"]).any():
                names.append(str(name))
    return list(dict.fromkeys(names))


def describe_baseline(runs: pd.DataFrame, keys: Sequence[str]) -> str:
    """Return caption text naming what runs are compared with, such as "the best method"."""
    if runs["reference"].any():
        return str(runs.loc[runs["reference"], "name"].min())
    matching_keys = _matching_keys(runs, keys)
    # A further swept setting would give a method several rows within a group.
    has_one_row_per_method = {*keys} <= {*matching_keys, *TOP_LEVEL_KEYS}
    compares_methods = _methods_overlap(runs, keys) and has_one_row_per_method
    best = "the best method" if compares_methods else "the best row"
    return f"{best} at the same {', '.join(matching_keys)}" if matching_keys else best


def _best(runs: pd.DataFrame, differing_keys: list[str]) -> pd.DataFrame:
    """Return the runs of the configuration with the best mean score.

    The result is empty if fewer than two configurations have a score. Means use the seeds that all
    configurations share, if any. Configurations with a failed or diverged seed rank last.
    """
    # Runs that agree in `differing_keys` are one configuration, and get the same number.
    configuration = runs.groupby(differing_keys, dropna=False, sort=False).ngroup()
    # This table has one row per configuration and one column per seed.
    by_seed = runs["score"].groupby([configuration, runs["seed"]]).mean().dropna().unstack()
    if len(by_seed) < 2:
        return runs[:0]
    if "status" in runs:
        failed = by_seed.index.isin(configuration[runs["status"].isin(["failed", "diverged"])])
        if not failed.all():
            by_seed = by_seed[~failed]
    shared = by_seed.dropna(axis=1)
    if not shared.empty:
        by_seed = shared
    return runs[configuration == by_seed.mean(axis=1).idxmax()]


def _subtract(runs: pd.DataFrame, baseline: pd.DataFrame) -> pd.Series:
    """Return each run's paired difference, which is NaN for the baseline's own runs."""
    if baseline["seed"].duplicated().any():  # The pairing would be ambiguous.
        return pd.Series(np.nan, runs.index)
    values = paired(runs.set_index("seed")["score"], baseline.set_index("seed")["score"])
    return values.set_axis(runs.index).where(~runs.index.isin(baseline.index))
