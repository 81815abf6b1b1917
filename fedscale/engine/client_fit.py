"""Fit a dataset's means and scales to the samples on which the clients of a run train.

`config.client_fit` chooses the runs that need this. They cannot share their preprocessed dataset
with runs that have another partition.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import replace

import numpy as np

from fedscale.config import RunConfig
from fedscale.data.catalogue import Dataset
from fedscale.data.partition import client_splits, refitting
from fedscale.tasks.regression import Regression


def with_fitted_inputs(run: RunConfig, dataset: Dataset) -> Dataset:
    """Return the dataset with its features imputed and scaled for this run."""
    if not run.data._fits_to_clients:
        return dataset
    if run.warm_start:  # The saved model's statistics apply.
        return replace(dataset, _is_missing=None)
    indices = _trained_indices(run, dataset)
    return refitting.with_inputs_fitted_to(dataset, indices, run.data.scale)


def with_fitted_targets(run: RunConfig, dataset: Dataset) -> Dataset:
    """Return the dataset with the scale of its regression targets, unless it has a saved one."""
    needs_scale = isinstance(run.task, Regression) and not dataset._target_scale
    if not (run.data._fits_to_clients and needs_scale):
        return dataset
    return refitting.with_targets_fitted_to(dataset, _trained_indices(run, dataset))


def cache_key(run: RunConfig) -> Hashable:
    """Return the settings on which the fitted statistics depend, or None if none are fitted."""
    if not run.data._fits_to_clients:
        return None
    data_settings = [item for item in run.content().items() if item[0].startswith("data.")]
    return run.seed, _validation_fraction(run), repr(sorted(data_settings))


def _validation_fraction(run: RunConfig) -> float:
    return run.early_stopping.fraction if run.early_stopping else 0.0


def _trained_indices(run: RunConfig, dataset: Dataset) -> np.ndarray:
    train = dataset.train
    try:
        parts = client_splits.partition_clients(
            run.data, train, run.seed, _validation_fraction(run)
        )
    except Exception:  # `check_partition` meets the same error, and reports it before training.
        return np.arange(len(train))
    return np.unique(parts.indices)
