"""Fit a table's encoding again to the rows that remain for training after a run has held some out.

A table is encoded once, when it is read. A fold, a validation set, a test client or the clients'
own held-out sets then take rows that the encoding has seen.
"""

from __future__ import annotations

import json
from dataclasses import replace
from itertools import compress
from typing import Any

import numpy as np

from fedscale.data.catalogue import Dataset


def training_rows(dataset: Dataset) -> np.ndarray:
    """Return the positions of the training samples in their stored array."""
    rows = dataset.train._without_validation().rows
    return np.arange(len(dataset.train)) if rows is None else rows


def with_training_means(dataset: Dataset) -> Dataset:
    """Fill a table's missing cells with the means of the training rows."""
    if dataset._is_missing is None:
        return dataset
    features: np.ndarray = dataset.train.images[0]
    if dataset._is_missing.any():
        features = np.array(features)  # Other runs share the original.
    rows = training_rows(dataset)
    settings = json.loads(dataset.preprocessing)
    position = 0
    for column, is_missing in zip(settings["columns"], dataset._is_missing, strict=True):
        if column["categories"] is not None:
            position += len(column["categories"])
            continue
        known = features[rows[~is_missing[rows]], position]
        column["mean"] = float(known.mean(dtype=np.float64)) if len(known) else 0.0
        if is_missing.any():
            features[is_missing, position] = column["mean"]
        position += 1
    imputed = dataset._with_splits(images=(features,))
    return replace(imputed, preprocessing=json.dumps(settings))


def with_inputs_fitted_to(dataset: Dataset, indices: np.ndarray, scale: str) -> Dataset:
    """Impute and scale all samples with the statistics of the training samples `indices`.

    `scale` is the value of `data.scale`.
    """
    unscaled = replace(dataset.train.at(indices), scale=None)
    fitted = with_training_means(replace(dataset, train=unscaled))
    if dataset._is_missing is not None:
        dataset = dataset._with_splits(images=fitted.train.images)
    if scale in ("standard", "center"):
        fitted = fitted.standardised() if scale == "standard" else fitted._centered()
        dataset = dataset._with_splits(scale=fitted.train.scale)
    return replace(
        dataset,
        preprocessing=fitted.preprocessing,
        _mean_image=fitted._mean_image,
        _is_missing=None,
    )


def with_targets_fitted_to(dataset: Dataset, indices: np.ndarray) -> Dataset:
    """Standardize regression targets with the statistics of the training samples `indices`."""
    assert dataset.train.targets is not None
    targets = dataset.train.targets[indices]
    std = np.where(np.ptp(targets, axis=0) > 0, targets.std(axis=0), 1.0)
    return replace(dataset, _target_scale=[targets.mean(axis=0).tolist(), std.tolist()])


def with_training_categories(dataset: Dataset) -> Dataset:
    """Drop the one-hot features that no training row has; return `dataset` if there are none."""
    settings = json.loads(dataset.preprocessing or "{}")
    features: Any = dataset.train.images[0]
    if "columns" not in settings or features.ndim != 2:
        return dataset
    rows = training_rows(dataset)
    is_kept = np.ones(features.shape[1], bool)
    position = 0
    for column in settings["columns"]:
        if column["categories"] is None:
            position += 1
            continue
        one_hot = slice(position, position + len(column["categories"]))
        is_kept[one_hot] = features[rows, one_hot].any(0)
        column["categories"] = list(compress(column["categories"], is_kept[one_hot]))
        position = one_hot.stop
    if is_kept.all() or not is_kept.any():
        return dataset
    reduced = dataset._with_splits(images=(features.compress(is_kept, axis=1),))
    return replace(reduced, preprocessing=json.dumps(settings))
