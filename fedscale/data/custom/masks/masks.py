"""Convert segmentation masks to class indices.

`encode_masks` reads the masks of all splits, makes their pixel values comparable, and maps the
values to classes.

The user may state which values form each class with `data.mask_classes`, and which to ignore with
`data.mask_ignore`. The argument `encoding` holds these two settings as `classes` and `ignore`.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np

from fedscale.data.custom.images import float_images
from fedscale.data.custom.labels import EncodedLabels
from fedscale.data.custom.masks.mask_background import check_background
from fedscale.data.custom.masks.mask_classes import find_classes
from fedscale.data.custom.masks.mask_encoding import UNSTATED, MaskEncoding
from fedscale.data.custom.masks.mask_palettes import unify_pixel_values
from fedscale.data.custom.masks.mask_pixels import fit_masks, read_masks
from fedscale.data.custom.table import (
    REVISION,
    BadDataError,
    EncodedImages,
    RawSplit,
)
from fedscale.tasks.base import NO_LABEL

_VALIDATION_MASKS_REVISION = 9
"""Marks arrays of masks that have a validation set."""


def encode_masks(
    splits: Sequence[RawSplit], side: int, encoding: MaskEncoding = UNSTATED
) -> EncodedLabels:
    """Convert the masks of all splits to int16 class indices, with `NO_LABEL` for ignored pixels.

    `splits` holds the training split, followed by any test and validation splits. Partitioning
    needs one class per image, so each image is also assigned the class that is most
    over-represented in it.

    Raises:
        BadDataError: the masks are invalid, or their classes are unclear.
    """
    masks, palettes = read_masks(splits, side)
    masks, pixels_corrected = unify_pixel_values(masks, palettes, encoding)
    # `class_map` gives each distinct pixel value a class. For example, the values [0, 128, 255] may
    # have the `classes` [0, 1, 2]. Its method `apply` converts a whole mask.
    class_map = find_classes(masks, encoding)
    # `data.mask_classes` may list classes that no mask contains, and these count too. It separates
    # its classes with +, so that "0+128+255" lists three.
    listed_count = encoding.classes.count("+") + 1
    num_classes = max(2, int(class_map.classes.max()) + 1, listed_count)
    targets = np.empty((len(masks), *masks[0].pixels.shape), np.int16)
    for target, mask in zip(targets, masks, strict=True):
        target[:] = class_map.apply(mask)

    # areas[n, k] is the number of pixels of class k in mask n.
    areas = np.stack(
        [np.bincount(mask[mask != NO_LABEL], minlength=num_classes) for mask in targets]
    )
    # Each area is divided by its class's total area in the training set. An image thus gets the
    # class of which it holds the largest share, rather than the ubiquitous background.
    training_areas = areas[: len(splits[0].items)].sum(0).clip(min=1)
    image_classes = (areas / training_areas).argmax(1)

    if not encoding.classes:
        check_background(masks, targets, areas, class_map, encoding)
    notes = [class_map.note, *_coverage_notes(areas, num_classes)]

    # The dataset's own class names apply only if the user has not redefined the classes.
    has_names = len(splits[0].classes) == num_classes and not encoding.classes
    names = splits[0].classes if has_names else tuple(str(label) for label in range(num_classes))
    # The revision enters the dataset's hash.
    revision = REVISION if pixels_corrected or class_map.corrected else 0
    has_validation_split = len(splits) == 3
    if has_validation_split and not isinstance(splits[0].labels, EncodedImages):
        revision = _VALIDATION_MASKS_REVISION
    return EncodedLabels(names, image_classes, tuple(notes), targets=targets, revision=revision)


def _coverage_notes(areas: np.ndarray, num_classes: int) -> list[str]:
    """Warn of absent classes and empty masks, given the pixel counts (masks, classes)."""
    notes = []
    present = np.count_nonzero(areas.any(0))
    if 2 * present < num_classes:
        notes.append(
            f"only {present} of the classes 0 to {num_classes - 1} occur in the masks; list their "
            "values in data.mask_classes, and those to ignore in data.mask_ignore"
        )
    empty = int((areas[:, 1:].sum(1) == 0).sum())
    if empty > len(areas) / 10:
        notes.append(
            f"{empty:,} of {len(areas):,} masks have no foreground, and score a Dice of 1 when "
            "none is predicted; compare mean IoU too"
        )
    return notes


def are_masks(labels: Any) -> bool:
    """Return whether a split's labels are mask files or have a value per pixel."""
    return isinstance(labels, EncodedImages) or np.ndim(labels) > 2


def match_images(masks: np.ndarray, samples: np.ndarray, side: int) -> np.ndarray:
    """Check that masks have the size of image samples, and resize them to `side` unless it is 0."""
    # Images are float32 arrays with the shape of images, or bytes with the shape (N, H, W, …).
    are_float_images = float_images.channel_axis(samples.dtype, samples.shape[1:]) is not None
    if are_float_images:
        samples = float_images.channels_last(samples)
    are_images = are_float_images or samples.dtype == np.uint8
    if are_images and samples.shape[1:3] != masks.shape[1:]:
        raise BadDataError(
            f"the images have size {samples.shape[1:3]} but the masks {masks.shape[1:]}; give "
            "each mask the size of its image"
        )
    return fit_masks(masks, side, side) if side else masks
