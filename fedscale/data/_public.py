"""Convert another dataset into unlabelled public data that a run's model can read.

`Split.images` holds one array of samples per source dataset, whether or not they are images. Images
are uint8 (N, H, W, 3), so grayscale ones repeat their channel.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedscale.data.catalogue import Dataset, Split
from fedscale.data.custom.values import resize_to_square
from fedscale.tasks.base import NO_LABEL

_LUMA = np.array([0.299, 0.587, 0.114], np.float32)
"""The weights of red, green and blue in a grayscale image (ITU-R BT.601)."""


def as_public_split(public: Dataset, dataset: Dataset, grey: bool) -> Split:
    """Return the training samples of `public` in the format of the clients' `dataset`.

    The labels of another dataset mean nothing to the model, so they become `NO_LABEL` or NaN.
    With `grey`, colour images are converted to grayscale.

    Raises:
        ValueError: the samples are of a different kind or shape.
    """
    split = public.train
    reference = dataset.train
    images = split.images
    shape = reference.images[0].shape[1:]
    if split.has_images and reference.has_images:
        if {array.shape[1:] for array in images} != {shape}:
            # Squares also suit non-square client images, because the model resizes its inputs.
            images = tuple(resize_to_square(array, max(shape[:2])) for array in images)
        if grey and not split.grey:
            luma = (np.einsum("...c,c", array, _LUMA).round().astype(np.uint8) for array in images)
            images = tuple(np.repeat(array[..., None], 3, -1) for array in luma)
    # Other samples cannot be converted. Only tokenized text, which has a vocabulary, may differ.
    elif not dataset.vocabulary and not _have_same_format(public, dataset):
        raise ValueError(
            f"its samples do not have the shape and encoding of those in {dataset.name}; choose a "
            "matching dataset, or give a number of training samples to hold out"
        )
    targets = None  # Only tasks other than classification have targets beside their labels.
    if reference.targets is not None:
        missing = np.nan if reference.targets.dtype.kind == "f" else NO_LABEL
        targets = np.broadcast_to(missing, (len(split), *reference.targets.shape[1:]))
    labels = np.full(len(split), NO_LABEL)
    return replace(split, images=images, labels=labels, targets=targets, scale=reference.scale)


def _have_same_format(public: Dataset, dataset: Dataset) -> bool:
    """Return whether two datasets' samples have the same dtype, shape and preprocessing."""
    first = public.train.images[0]
    second = dataset.train.images[0]
    return (
        first.dtype == second.dtype
        and first.shape[1:] == second.shape[1:]
        and public.preprocessing == dataset.preprocessing
    )
