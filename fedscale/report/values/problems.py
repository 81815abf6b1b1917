"""Tell which runs solve the same problem, so that the difference of their scores has a meaning.

A summary clears the fixed settings of a reference and omits those that a named case implies. Its
table of runs therefore keeps the actual data settings in the further `columns` of this module.
"""

from __future__ import annotations

from collections.abc import Mapping

import pandas as pd

from fedscale.core.folds import FOLD, FOLDS, fold_of

DATASET = "problem.dataset"
AVERAGED_FOLD = "problem.fold"
"""A run's fold, or NaN without folds. Only a table that averages folds has this column."""
NUM_FOLDS = "problem.folds"
_DATASET_KEYS = ("data.name", "data.sha256", "data.test_client", "data.validation", FOLDS, FOLD)
_PARTITION_KEYS = ("data.partition", "data.alpha", "data.labels_per_client", "data.clients")


def dataset_of(settings: Mapping[str, object]) -> str:
    """Return a text that identifies a run's dataset and any held-out client, split or fold."""
    name, digest, held_out, validation, *_ = (settings.get(key) or "" for key in _DATASET_KEYS)
    # A column of numbers holds floats if some runs lack the setting.
    position = [*map(int, fold_of(settings) or ())]
    return f"{digest or name} {held_out}{position or ''}{' validation' if validation else ''}"


def dataset_settings(runs: pd.DataFrame) -> list[dict[str, object]]:
    """Return each run's settings that `dataset_of` reads."""
    settings = runs.reindex(columns=[*_DATASET_KEYS]).astype(object)
    rows = settings.where(settings.notna(), None).itertuples(index=False)
    return [dict(zip(_DATASET_KEYS, row, strict=True)) for row in rows]


def columns(runs: pd.DataFrame) -> dict[str, pd.Series]:
    """Return the columns that describe each run's dataset and partition."""
    datasets = [*map(dataset_of, dataset_settings(runs))]
    partition = {f"problem.{key}": runs[key] for key in _PARTITION_KEYS if key in runs}
    return {DATASET: pd.Series(datasets, runs.index, dtype=object), **partition}


def shares_partition(runs: pd.DataFrame, reference: pd.DataFrame) -> pd.Series:
    """Return which runs may be compared with a reference on the same dataset.

    If the reference has one of the swept partitions, it is the baseline only for that one. If it
    has none of them, it was declared to differ, as centralized training does, and serves them all.
    """
    is_match = ~runs["reference"]
    for column in runs.filter([f"problem.{key}" for key in _PARTITION_KEYS]):
        agrees = is_match & runs[column].isin(reference[column].dropna())
        if agrees.any():
            is_match = agrees
    return is_match | runs["reference"]
