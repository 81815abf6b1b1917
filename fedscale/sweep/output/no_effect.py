"""Find swept or tuned settings that left a sweep's stored results unchanged.

Identical results usually mean that a method ignores the setting. Each run is reduced to one hash of
its per-round numbers, and the hashes of runs with the same seed are compared. `rounds` and `runs`
are the tables from `fedscale.load`, with one row per round and per run. Their dotted columns, such
as `local.lr`, hold the run's settings.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING, Any

from fedscale.core.columns import RATE
from fedscale.store.io import files
from fedscale.store.parquet import schemas
from fedscale.store.snapshot import runs_and_rounds

if TYPE_CHECKING:
    import pandas as pd

WALL_CLOCK = ["train_seconds", "merge_seconds", "measure_seconds"]
"""The columns with measured times, which differ even between identical runs."""
TRAINING_SETTINGS = ("algorithm.", "local.", "optimizer.")
"""Prefixes of the settings whose effect is looked for only in the built-in result columns.

A method may log the value of such a setting in a column of its own. That column would differ
between runs even if their training was identical.
"""
_LISTED_VALUES = 4
"""A warning names at most this many values, so that it stays short."""


def warnings(folder: str, run_ids: Collection[str]) -> list[str]:
    """Return a warning for each setting whose values gave a method identical results."""
    try:
        runs, rounds = runs_and_rounds(folder, settings=())
    except files.StoreError:  # The sweep's summary reports unreadable results.
        return []
    is_compared = runs["run_id"].isin(run_ids) & (runs["status"] == "completed")
    return list(find(runs.drop(columns="config")[is_compared], rounds))


def find(runs: pd.DataFrame, rounds: pd.DataFrame) -> Iterator[str]:
    """Yield the warnings for the completed `runs`, given their `rounds`.

    A setting is reported for a method if all of these hold:

    - Two runs with the same seed but different values of the setting agree in every round.
    - No two runs that differ only in this setting have different results.
    - The agreeing runs differ only in this setting, or all runs with their seed agree. Otherwise,
      they may be trials of a search that have collapsed to the same constant prediction.
    """
    if rounds.empty:
        return
    # The results are the numeric columns of `rounds`, except for the measured times and for the
    # columns that repeat those of `runs`, such as the settings.
    excluded = [*runs.columns, *WALL_CLOCK, RATE]
    numbers = rounds.drop(columns=excluded, errors="ignore").select_dtypes("number")
    run_ids = rounds["run_id"].astype(str)
    full_digests = _digests(numbers, run_ids)
    built_in_columns = [column for column in numbers.columns if _is_built_in(column)]
    built_in_digests = _digests(numbers[built_in_columns], run_ids)

    # Like the digests, the runs are now indexed by run ID. Runs without rounds are left out.
    runs_by_id = runs.set_index(runs["run_id"].astype(str))
    runs_with_rounds = runs_by_id[runs_by_id.index.isin(full_digests.index)]
    for method, method_runs in runs_with_rounds.groupby("method", observed=True):
        varied = _varied_settings(method_runs)
        for key in varied.filter(like=".").columns:
            digests = built_in_digests if key.startswith(TRAINING_SETTINGS) else full_digests
            method_digests = digests.loc[method_runs.index]
            seeds = method_runs["seed"]
            if _has_effect(key, varied, seeds, method_digests):
                continue
            if values := _tied_values(key, varied, seeds, method_digests):
                yield (
                    f"warning: {method}: {key} had no effect, because {_list_values(values)} gave "
                    f"identical results in every round; {_remedy(key, method_runs)}"
                )


def _remedy(key: str, runs: pd.DataFrame) -> str:
    """Return what to try if the setting `key` has no effect in one method's `runs`."""
    general = "check that the method uses this setting, or try other values"
    if not (key.startswith("merge.") and {"merge.epsilon", "prompts.init"} <= {*runs.columns}):
        return general
    uses_transport = runs["merge.epsilon"].notna()
    if not (uses_transport & (runs["prompts.init"] == "shared")).any():
        return general
    return (
        "from shared initial prompts, optimal transport usually only averages by index, whatever "
        f"its cost, so set prompts.init=per_client; otherwise, {general}"
    )


def _is_built_in(column: str) -> bool:
    """Return whether a column is in the fixed schema of `rounds`, or is a score such as f1_mean."""
    return column in schemas.SCHEMAS["rounds"].names or column.endswith("_mean")


def _varied_settings(runs: pd.DataFrame) -> pd.DataFrame:
    """Return the columns of the settings that have more than one value among `runs`."""
    from fedscale.report.values.differences import TOP_LEVEL_KEYS  # It imports pandas.

    settings = runs[[key for key in runs.columns if "." in key or key in TOP_LEVEL_KEYS]]
    return settings.loc[:, settings.nunique(dropna=False) > 1]


def _list_values(values: list[Any]) -> str:
    words = [
        f"{value:.4g}" if isinstance(value, float) else str(value)
        for value in values[:_LISTED_VALUES]
    ]
    if len(values) > _LISTED_VALUES:
        words.append("…")
    return ", ".join(words)


def _digests(numbers: pd.DataFrame, run_ids: pd.Series) -> pd.Series:
    """Return a digest of each run's results, by run ID: the sum of the hashes of its rows."""
    from pandas.util import hash_pandas_object

    return hash_pandas_object(numbers, index=False).groupby(run_ids).sum()


def _has_effect(key: str, settings: pd.DataFrame, seeds: pd.Series, digests: pd.Series) -> bool:
    """Return whether some runs that differ only in the setting `key` have different results.

    `settings`, `seeds` and `digests` each have one row per run.
    """
    # The runs of one group have the same seed and agree in all other settings.
    held_fixed = [seeds, *(settings[name] for name in settings.columns if name != key)]
    digests_per_group = digests.groupby(held_fixed, dropna=False, observed=True).nunique()
    return bool((digests_per_group > 1).any())


def _tied_values(
    key: str, settings: pd.DataFrame, seeds: pd.Series, digests: pd.Series
) -> list[Any]:
    """Return the values of a setting that gave the same results as another of its values.

    The tables have one row per run, and only runs with the same seed are compared. If the values
    1, 2 and 3 gave the digests A, A and B, the result is [1, 2].
    """
    values = settings[key]
    groups = [seeds, digests]
    do_all_agree = (digests.groupby(seeds, observed=True).nunique() == 1).all()
    if not do_all_agree:
        groups += [settings[name] for name in settings.columns if name != key]
    value_counts = values.groupby(groups, dropna=False, observed=True).transform("nunique")
    return sorted(values[value_counts > 1].dropna().unique().tolist())
