"""Feature standardization with statistics of the training set."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedscale.core.containers.slicing import batch_slices

CLIP_LIMIT = 10.0
"""Standardized values are clipped to this magnitude, so that one outlier cannot ruin a run."""
CHANNELS = 32
"""Longest axis of a multidimensional sample that is treated as a channel axis."""
LARGE = 5.0
"""A feature needs scaling if its root mean square exceeds this."""
SMALL = 1e-3
"""A feature needs scaling if its largest magnitude is below this."""
_CHUNK_BYTES = 32 * 2**20
"""Samples are processed in chunks of this size, since all of them may not fit into memory."""


@dataclass(frozen=True, eq=False)
class Scale:
    """The mean and standard deviation of each feature, broadcastable to a sample."""

    mean: np.ndarray
    std: np.ndarray

    def __call__(self, samples: np.ndarray) -> np.ndarray:
        """Standardize and clip a batch of samples (N, …), returning float32."""
        scaled = (samples - self.mean) / self.std
        return np.clip(scaled, -CLIP_LIMIT, CLIP_LIMIT, out=scaled).astype(np.float32, copy=False)

    def written(self) -> dict[str, Any]:
        """Return the feature means and standard deviations as a JSON-serializable dictionary."""
        return {
            "shape": list(self.mean.shape),
            "mean": self.mean.ravel().tolist(),
            "std": self.std.ravel().tolist(),
        }

    @staticmethod
    def read(saved: dict[str, Any]) -> Scale:
        """Restore feature means and standard deviations from their saved JSON dictionary."""
        mean = np.array(saved["mean"]).reshape(saved["shape"])
        std = np.array(saved["std"]).reshape(saved["shape"])
        return Scale(mean, std)


@dataclass(frozen=True, eq=False)
class FeatureStatistics:
    """Summary statistics of each feature.

    For tables, each column is a feature. For multidimensional samples, each channel is one if the
    first or last axis is short; otherwise all values form a single feature.

    Attributes:
        mean, std: the mean and standard deviation.
        lowest, highest: the extreme values.
        binary: whether the feature takes only the values 0 and 1.
    """

    mean: np.ndarray
    std: np.ndarray
    lowest: np.ndarray
    highest: np.ndarray
    binary: np.ndarray

    @staticmethod
    def of(items: np.ndarray, rows: np.ndarray) -> FeatureStatistics:
        """Compute per-feature statistics, such as mean and std, of the samples `items[rows]`."""
        # The statistics reduce over the samples (axis 0) and over the pooled axes, whose numbers in
        # a batch are one higher than in a sample. For images (N, C, H, W), `axes` is (0, 2, 3).
        pooled = [axis + 1 for axis in _pooled_axes(items.shape[1:])]
        axes = (0, *pooled)
        pooled_lengths = [items.shape[axis] for axis in pooled]
        values_per_feature = len(rows) * np.prod(pooled_lengths, dtype=float)

        sums, minima, maxima, are_binary = [], [], [], []
        for chunk in _chunks(items, rows):
            sums.append(chunk.sum(axes, np.float64, keepdims=True))
            minima.append(chunk.min(axes, keepdims=True))
            maxima.append(chunk.max(axes, keepdims=True))
            are_binary.append(((chunk == 0) | (chunk == 1)).all(axes, keepdims=True))
        mean: Any = sum(sums) / values_per_feature

        squares: Any = 0
        for chunk in _chunks(items, rows):
            deviations = chunk - mean
            squares += np.square(deviations, out=deviations).sum(axes, np.float64, keepdims=True)
        # The reductions have left the axis of the samples with size 1, and index 0 removes it.
        return FeatureStatistics(
            mean=mean[0],
            std=np.sqrt(squares / values_per_feature)[0],
            lowest=np.min(minima, axis=0)[0],
            highest=np.max(maxima, axis=0)[0],
            binary=np.all(are_binary, axis=0)[0],
        )

    @property
    def in_scale(self) -> bool:
        """Whether all features have magnitudes suitable for training without standardization."""
        is_large = np.hypot(self.mean, self.std) > LARGE
        # A small constant is harmless, whereas a large one dominates every gradient.
        is_small = (self.lowest > -SMALL) & (self.highest < SMALL) & (self.std > 0)
        return not (is_large | is_small).any()

    def scale(self) -> Scale:
        """Return the transform that gives these features zero mean and unit variance.

        Binary features stay unchanged, and constant features become 0.
        """
        constant = self.std <= 1e-7 * np.abs(self.mean)  # up to the rounding of float32
        std = np.where(self.binary | constant, 1.0, self.std)
        return Scale(np.where(self.binary, 0.0, self.mean), std)


def _pooled_axes(shape: tuple[int, ...]) -> tuple[int, ...]:
    """Return the axes of a sample that share one mean and std, such as height and width."""
    if len(shape) < 2:  # In a row of a table, every value is a feature of its own.
        return ()
    all_axes = tuple(range(len(shape)))
    channel_axis = _channel_axis(shape)
    if channel_axis is None or shape[channel_axis] > CHANNELS:
        return all_axes
    return tuple(axis for axis in all_axes if axis != channel_axis)


def _channel_axis(shape: tuple[int, ...]) -> int | None:
    """Guess whether a sample's first or last axis holds channels; return None if neither does."""
    if len(shape) == 3:  # In a square image, the two equally long axes are height and width.
        first, middle, last = shape
        if middle == last and first != middle:  # such as (3, 32, 32)
            return 0
        if first == middle and last != middle:  # such as (32, 32, 3)
            return 2
    # Otherwise, the shorter of the two outer axes holds channels if it is at most half as long as
    # the longest axis. A time series (6, 128) has 6 channels, but an image (28, 28) has none.
    shorter_outer_axis = 0 if shape[0] < shape[-1] else len(shape) - 1
    if 2 * shape[shorter_outer_axis] <= max(shape):
        return shorter_outer_axis
    return None


def _chunks(items: np.ndarray, rows: np.ndarray) -> Iterator[np.ndarray]:
    """Yield the given rows of an array in chunks of bounded size."""
    step = max(1, _CHUNK_BYTES // max(1, items[:1].nbytes))
    for batch in batch_slices(len(rows), step):
        yield items[rows[batch]]
