"""Handle float images that 8 bits cannot hold, such as spectrograms or standardized photographs.

They are stored as float32 features. Only an augmentation, `data.image_size` or a model that needs
images makes fedscale treat them as images.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np

from fedscale.core.containers.slicing import batch_slices

UNROUNDED = "unrounded_images"
"""The preprocessing setting of float images (N, channels, H, W) that have a known pixel range."""
EXTREME_PIXELS_REVISION = 25
"""Marks float images with a few extreme pixels."""
_EXTREME_SHARE = 0.01
_MAX_WIDENING = 3
"""Pixels are extreme if this share of the images or positions widens the range by this factor."""
MIN_SIDE = 8
"""Arrays with a shorter side are not taken for images."""
_CHUNK_SIZE = 256
"""The number of images that are converted at once, which limits the temporary memory."""
_COMPARED_VALUES = 1 << 17
"""The number of values that are compared at once, which stay in the processor's cache."""
_ROUNDING_ERROR = 1e-4
"""The relative difference between two ways of computing one pixel value in float32."""
_NO_CHANNEL_AXIS = 0
"""The result of `channel_axis` for grayscale images (N, H, W)."""


def are_unrounded(preprocessing: str) -> bool:
    """Return whether a dataset's `preprocessing`, as JSON, has the setting `UNROUNDED`."""
    return UNROUNDED in json.loads(preprocessing or "{}")


def merges_values(values: np.ndarray, levels: np.ndarray) -> bool:
    """Return whether rounding `values` to the uint8 `levels` has made distinct values equal."""
    value_of_level = np.full(256, np.nan, np.float32)
    images_per_chunk = max(1, _COMPARED_VALUES // values[0].size)
    for chunk in batch_slices(len(values), images_per_chunk):
        given = values[chunk].astype(np.float32, copy=False)
        expected = value_of_level.take(levels[chunk])
        is_new = np.isnan(expected)
        if is_new.any():
            value_of_level[levels[chunk][is_new]] = given[is_new]
            expected = value_of_level.take(levels[chunk])
        if (np.abs(given - expected) > _ROUNDING_ERROR * np.abs(expected)).any():
            return True
    return False


def channel_axis(dtype: Any, shape: Sequence[int]) -> int | None:
    """Return the channel axis of a batch of float images with this sample shape, else None.

    `shape` lacks the batch axis, but the result counts it: (32, 32, 3) gives 3, and (3, 32, 32)
    gives 1. Grayscale images such as (28, 28) give 0. None means that the samples are not images.
    """
    if dtype != "float32" or len(shape) not in (2, 3):
        return None
    if len(shape) == 2:
        is_narrow = min(shape) < max(MIN_SIDE, max(shape) / 2)  # probably a time series
        return None if is_narrow else _NO_CHANNEL_AXIS
    shorter_side = sorted(shape)[1]  # The smallest dimension is that of the channels.
    if shorter_side < MIN_SIDE:
        return None
    # Images have 1 or 3 channels.
    if shape[2] in (1, 3):
        return 3
    if shape[0] in (1, 3):
        return 1
    return None


def channels_last(images: np.ndarray) -> np.ndarray:
    """Return a view of float images with the shape (N, H, W, channels)."""
    axis = channel_axis(images.dtype, images.shape[1:])
    if axis is None or axis == _NO_CHANNEL_AXIS:
        return images[..., None]
    return np.moveaxis(images, axis, 3)


def transform(images: np.ndarray, function: Callable[[np.ndarray], np.ndarray]) -> np.ndarray:
    """Apply a function of (N, H, W, channels) arrays to float images, keeping their layout."""
    axis = channel_axis(images.dtype, images.shape[1:])
    result = function(channels_last(images))
    if axis is None or axis == _NO_CHANNEL_AXIS:
        return np.ascontiguousarray(result[..., 0])
    return np.ascontiguousarray(np.moveaxis(result, 3, axis))


def channel_range(arrays: Sequence[np.ndarray]) -> tuple[list[float], list[float]]:
    """Return the values of each channel that become black and white.

    They are its minimum and maximum, unless a few extreme pixels would darken all others.
    """
    black, white, _ = _ranges([channels_last(array) for array in arrays])
    return black.tolist(), white.tolist()


def has_extreme_pixels(images: np.ndarray) -> bool:
    """Return whether a few pixels of images (N, H, W, channels) lie far beyond all others."""
    *_, is_narrowed = _ranges([images])
    return bool(is_narrowed.any())


def _ranges(views: Sequence[np.ndarray]) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
    """Return each channel's black and white, and whether they exclude extreme pixels."""
    lowest, low = _bounds(views, np.min, _EXTREME_SHARE)
    highest, high = _bounds(views, np.max, 1 - _EXTREME_SHARE)
    usual_low = low.max(axis=0)
    usual_high = high.min(axis=0)
    usual_width = usual_high - usual_low
    is_narrowed = (usual_width > 0) & (highest - lowest > _MAX_WIDENING * usual_width)
    black = np.where(is_narrowed, usual_low, lowest)
    return black, np.where(is_narrowed, usual_high, highest), is_narrowed


def _bounds(
    views: Sequence[np.ndarray], reduce: Callable[..., np.ndarray], quantile: float
) -> tuple[np.ndarray, np.ndarray]:
    """Return each channel's extreme, and those without a few images and without a few positions.

    A stuck sensor pixel has one position in all images. Sparse signals, such as stars, have many.
    """
    by_image = np.concatenate([reduce(view, axis=(1, 2)) for view in views])
    by_position = np.concatenate(
        [reduce(view, axis=0).reshape(-1, view.shape[3]) for view in views]
    )
    method: Any = "lower" if quantile > 0.5 else "higher"
    usual = [np.quantile(each, quantile, axis=0, method=method) for each in (by_image, by_position)]
    return reduce(by_image, axis=0), np.stack(usual)


def to_pixels(images: np.ndarray, black: Sequence[float], white: Sequence[float]) -> np.ndarray:
    """Undo a per-channel standardization, and return uint8 images (N, H, W, 3)."""
    view = channels_last(images)
    low = np.array(black, np.float32)
    to_255 = 255 / np.maximum(np.array(white, np.float32) - low, 1e-12)
    pixels = np.empty((*view.shape[:3], 3), np.uint8)
    for chunk in batch_slices(len(view), _CHUNK_SIZE):
        pixels[chunk] = np.rint((view[chunk] - low) * to_255).clip(0, 255)
    return pixels
