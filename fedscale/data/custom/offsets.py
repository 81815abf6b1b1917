"""Subtract a constant from features whose variation float32 would otherwise round away.

float32 has seven digits, so 1,700,000,000 and 1,700,000,050 are the same number in it.
Standardization comes too late to restore the difference. The offsets are stored with the rest of
the preprocessing, and new samples are shifted alike.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fedscale.data.custom.table import Info
from fedscale.data.scaling import LARGE, FeatureStatistics

REVISION = 23
"""Marks data with shifted features."""
NOTE = Info("a constant is subtracted from features that are too large to vary in float32")
_MIN_STEPS = 100
"""A feature needs this many steps of float32 in its standard deviation."""
_FLOAT64_NOISE = 1e-14
"""Relative variation below this is the rounding error of a constant."""


def fit(samples: np.ndarray, rows: np.ndarray) -> np.ndarray:
    """Return the offset of each feature of `samples[rows]`, which is 0 if it needs none."""
    statistics = FeatureStatistics.of(samples, rows)
    mean, std = statistics.mean, statistics.std
    step = np.finfo(np.float32).eps * np.abs(mean)
    varies = std > _FLOAT64_NOISE * np.abs(mean)
    is_too_fine = varies & (np.abs(mean) > LARGE) & (std < _MIN_STEPS * step)
    if not is_too_fine.any() or np.array_equal(samples, samples.astype(np.float32)):
        return np.zeros_like(mean)
    # A round number reveals little about the samples, and similar datasets share it.
    unit = 10.0 ** np.ceil(np.log10(np.where(is_too_fine, 10 * std, 1)))
    return np.where(is_too_fine, np.round(mean / unit) * unit, 0.0)


def of_column(values: np.ndarray) -> float:
    """Return the offset of a table's column, given its known training values."""
    if not len(values):
        return 0.0
    # The range bounds the standard deviation from below, which rules out most columns quickly.
    lowest, highest = values.min(), values.max()
    least_std = (highest - lowest) / np.sqrt(2 * len(values))
    if least_std > 2 * _MIN_STEPS * np.finfo(np.float32).eps * max(-lowest, highest):
        return 0.0
    return float(fit(values[:, None], np.arange(len(values)))[0])


def of_arrays(splits: Sequence[Any], training: np.ndarray) -> np.ndarray | None:
    """Return the offsets for the splits' arrays, or None; `training` marks rows of all splits."""
    train = splits[0]
    are_doubles = isinstance(train, np.ndarray) and train.dtype == np.float64 and train.ndim > 1
    if not are_doubles or not train.size:
        return None
    is_valid = all(
        split.dtype.kind in "uif" and split.shape[1:] == train.shape[1:] for split in splits
    )
    largest = np.abs([train.min(), train.max()]).max()
    if not (is_valid and LARGE < largest < np.finfo(np.float32).max):
        return None  # The conversion reports invalid arrays.
    offsets = fit(train, np.flatnonzero(training[: len(train)]))
    return offsets if offsets.any() else None


def stored(preprocessing: Mapping[str, Any]) -> np.ndarray:
    """Return the offsets in a dataset's preprocessing settings, broadcastable to a sample."""
    by_feature: list[float] = []
    for column in preprocessing.get("columns", ()):
        categories = column["categories"]
        by_feature += [column.get("offset", 0.0)] if categories is None else [0.0] * len(categories)
    return np.array(by_feature or preprocessing.get("offsets", 0.0))
