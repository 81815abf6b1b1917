"""Detect data problems that silently distort results: leakage, scale mismatches and outliers.

The checks run once, when a custom dataset is converted, and only yield warnings. Samples are
`Texts`, uint8 images, float32 features or int64 token IDs. `stored_channels` reduces greyscale
images to their one stored channel, which saves time.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import numpy as np

from fedscale.data.custom.mapped import stored_channels
from fedscale.data.custom.table import join_first
from fedscale.data.custom.tables.label_leaks import label_copies
from fedscale.data.custom.text.texts import Texts
from fedscale.data.scaling import FeatureStatistics
from fedscale.store.warning_kinds import LABEL_LEAK, tagged

MAX_SEARCHED_BYTES = 2**31
"""Largest dataset, in bytes, that is searched for test samples in the training set."""
_MAX_VALUES = 1 << 23
"""Approximate number of values per split from which feature statistics are computed."""
_MAX_COMPARED_ROWS = 20_000
_NEARLY_BLACK = 16
"""Pixel value below which a whole dataset is reported as nearly black."""


def find_problems(
    items: np.ndarray | Texts, labels: np.ndarray, testing: np.ndarray, names: Sequence[str] = ()
) -> Iterator[str]:
    """Yield warnings about label leakage, outliers and similar problems.

    Args:
        items: (N, …) the converted samples.
        labels: (N,) class indices, or float64 regression targets (N,) or (N, K).
        testing: (N,) mask of the test samples.
        names: the feature names of a table.
    """
    items = stored_channels(items)
    if isinstance(items, Texts):
        return
    if items.dtype == np.uint8:
        yield from warn_if_black(items)
    is_table = items.dtype == np.float32 and len(items.shape) == 2
    if is_table:
        yield from _table_problems(items, labels, testing, names)


def _table_problems(
    items: np.ndarray, labels: np.ndarray, testing: np.ndarray, names: Sequence[str]
) -> Iterator[str]:
    """Check a sample of a table's rows for label leakage, a scale mismatch and outliers."""
    feature_names = list(names) or [f"feature {index + 1}" for index in range(items.shape[1])]
    max_rows = max(1000, _MAX_VALUES // items.shape[1])
    train_rows = subsample(~testing, max_rows)
    test = items[subsample(testing, max_rows)]

    # A table leaves such columns out, but an array must keep the shape that its model expects.
    if not names:
        rows = train_rows[subsample(np.ones(len(train_rows), bool), _MAX_COMPARED_ROWS)]
        features = dict(zip(feature_names, items[rows].astype(np.float64).T, strict=True))
        if copies := label_copies(features, labels[rows]):
            text = f"the label has a copy among the inputs ({join_first(copies)}); remove it"
            yield tagged(LABEL_LEAK, text)

    statistics = FeatureStatistics.of(items, train_rows)
    mean, std = statistics.mean, statistics.std
    # Sampling does not move the means of most features by five standard deviations.
    varies = std > 0
    if len(test) and varies.any() and (np.abs(test.mean(0) - mean) > 5 * std)[varies].mean() > 0.5:
        yield "the test and training samples are on different scales; preprocess them identically"

    features_with_outlier = np.flatnonzero(_has_outlier(items, train_rows, statistics))
    for index in features_with_outlier[:3].tolist():
        values = items[train_rows][:, index].astype(np.float64)
        value = values[np.abs(values - mean[index]).argmax()]
        yield f"{feature_names[index]} has an extreme outlier ({value:.4g}); check it for an error"


def warn_if_black(images: Iterable[np.ndarray]) -> Iterator[str]:
    """Warn if all images are very dark, as happens when 16-bit values lose their low byte."""
    if all(image.max() < _NEARLY_BLACK for image in images):
        yield (
            f"all images are nearly black (below {_NEARLY_BLACK} of 255); if the originals have 16 "
            "bits, pass them as a folder of PNG or TIFF files, or as a uint16 array"
        )


def subsample(mask: np.ndarray, limit: int) -> np.ndarray:
    """Return the indices where `mask` is True, subsampled with a fixed seed to at most `limit`."""
    rows = np.flatnonzero(mask)
    if len(rows) <= limit:
        return rows
    return np.sort(np.random.default_rng(0).choice(rows, limit, replace=False))


def _has_outlier(items: np.ndarray, rows: np.ndarray, statistics: FeatureStatistics) -> np.ndarray:
    """Return a mask of the features whose variance comes almost entirely from a single outlier."""
    mean, std = statistics.mean, statistics.std
    max_deviation = np.maximum(statistics.highest - mean, mean - statistics.lowest)
    # The variance without each feature's most extreme value. Rounding can make it zero or negative.
    remaining_variance = std**2 - max_deviation**2 / max(1, len(rows) - 1)
    is_suspect = (remaining_variance < 0.01 * std**2) & (std > 0)
    # A rare value is normal in a sparse feature, where at least half of the values are equal.
    first_rows = items[rows[:1000]]
    for feature in np.flatnonzero(is_suspect):
        first_values = first_rows[:, feature]
        _, value_counts = np.unique(first_values, return_counts=True)
        is_suspect[feature] = value_counts.max() < len(first_values) / 2
    return is_suspect
