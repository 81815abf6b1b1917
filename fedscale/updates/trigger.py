"""The trigger of a backdoor: a checkerboard that is stamped on images when they are read.

A `Split` is a training or test set. Its `images` hold one array per source dataset: uint8 images
(N, H, W, 3), float images in one of several layouts, or other samples. `groups(indices)` yields
(positions in `indices`, samples) for each array, and `at` returns a subset.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from typing import Any

import numpy as np

from fedscale.data.catalogue import Split
from fedscale.data.custom.images import float_images

RANGE_SAMPLES = 256
"""Black and white of float images are the extreme values of this many training images."""


def shortest_side(split: Split) -> int:
    """Return the smallest height or width of a split's images, or 0 if it has other samples."""
    sides: list[int] = []
    for array in split.images:
        if array.dtype == np.uint8 and array.ndim == 4:
            sides += array.shape[1:3]
        elif float_images.channel_axis(array.dtype, array.shape[1:]) is not None:
            sides += float_images.channels_last(array[:1]).shape[1:3]
        else:
            return 0
    return int(min(sides))


def checkerboard(size: int, train: Split) -> np.ndarray:
    """Return a pattern (size, size, channels) whose last pixel is white, for images like `train`.

    Unlike a white square, it is visible on any background.
    """
    black: Any = [0]
    white: Any = [255]
    if not train.has_images:  # `has_images` means uint8, so these are float images.
        rows = np.linspace(0, len(train) - 1, min(len(train), RANGE_SAMPLES)).astype(np.int64)
        black, white = float_images.channel_range([images for _, images in train.groups(rows)])
    # A pixel is black if the sum of its row and its column is odd.
    return np.where(np.indices((size, size, 1)).sum(0) % 2, black, white)


def with_trigger(split: Split, rows: np.ndarray, pattern: np.ndarray, label: int) -> Split:
    """Return `split` in which the images `rows` have `label`, and `pattern` at the bottom right."""
    stamped = np.zeros(len(split), bool)
    stamped[rows] = True
    values = {field.name: getattr(split, field.name) for field in fields(Split)}
    values["labels"] = np.where(stamped, label, split.labels)
    return _TriggeredSplit(**values, clean=split, stamped=stamped, pattern=pattern)


@dataclass(frozen=True, eq=False, kw_only=True)
class _TriggeredSplit(Split):
    """The images of `clean`, which may be rotated, with `pattern` on those marked in `stamped`."""

    clean: Split
    stamped: np.ndarray
    pattern: np.ndarray

    def at(self, chosen: np.ndarray) -> Split:
        subset: Any = super().at(chosen)
        return replace(subset, clean=self.clean.at(chosen), stamped=self.stamped[chosen])

    def _holding(self, samples: np.ndarray) -> Split:
        held: Any = super()._holding(samples)
        return replace(held, clean=self.clean._holding(samples))

    def groups(self, indices: np.ndarray) -> Iterator[tuple[np.ndarray, np.ndarray]]:
        size = len(self.pattern)
        stamped = self.stamped[np.asarray(indices, np.int64)]
        for positions, images in self.clean.groups(indices):
            copy = np.array(images)
            view = copy if copy.dtype == np.uint8 else float_images.channels_last(copy)
            view[stamped[positions], -size:, -size:] = self.pattern
            yield positions, copy
