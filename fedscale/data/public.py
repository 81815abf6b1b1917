"""Convert another dataset into unlabelled public data that a run's model can read.

Public samples belong to no client, and methods use them for distillation, for example. Images are
resized and converted to match the clients' images. Other samples must already match.
"""

from __future__ import annotations

from dataclasses import replace

import numpy as np

from fedscale.data.catalogue import Dataset, Split
from fedscale.data.custom.images.float_images import are_unrounded
from fedscale.data.custom.values import fit_images, match_unrounded_images, resize_to_square
from fedscale.tasks.base import NO_LABEL

_LUMA = np.array([0.299, 0.587, 0.114], np.float32)
"""The weights of red, green and blue in a grayscale image (ITU-R BT.601)."""


def as_public_split(public: Dataset, dataset: Dataset, grey: bool) -> Split:
    """Return the training samples of `public` in the format of the clients' `dataset`.

    The labels of another dataset mean nothing to the model, so they become `NO_LABEL` or NaN.
    `grey` says that the clients' images are grayscale, so that colour images are converted.

    Raises:
        ValueError: the samples are of a different kind or shape.
    """
    public_split = public.train
    client_split = dataset.train
    # Despite its name, `images` holds samples of any type, in one array per source dataset.
    samples = public_split.images
    client_shape = client_split.images[0].shape[1:]
    if public_split.has_images and client_split.has_images:  # Images are uint8 (N, H, W, 3).
        public_shapes = {array.shape[1:] for array in samples}
        if public_shapes != {client_shape}:
            # Squares also suit non-square client images, because the model resizes its inputs.
            side = max(client_shape[:2])
            samples = tuple(resize_to_square(array, side) for array in samples)
        if grey and not public_split.grey:
            samples = tuple(_to_grayscale(array) for array in samples)
    elif public_split.has_images and are_unrounded(dataset.preprocessing):
        samples = tuple(_like_unrounded_images(array, dataset) for array in samples)
    else:
        _check_usable_unchanged(public, dataset)

    labels = np.full(len(public_split), NO_LABEL)
    targets = None  # Only tasks other than classification have targets beside their labels.
    if client_split.targets is not None:
        missing = np.nan if client_split.targets.dtype.kind == "f" else NO_LABEL
        targets = np.broadcast_to(missing, (len(public_split), *client_split.targets.shape[1:]))
    # `scale` is the standardization of the clients' features, which the public samples share.
    return replace(
        public_split, images=samples, labels=labels, targets=targets, scale=client_split.scale
    )


def _like_unrounded_images(images: np.ndarray, dataset: Dataset) -> np.ndarray:
    """Give 8-bit images the size, the channels and the range of a dataset's float images."""
    channels, height, width = dataset.train.images[0].shape[1:]
    images = fit_images(images, height, width)
    if channels == 1:
        images = _to_grayscale(images)
    return match_unrounded_images(images, channels, dataset.black_white)


def _to_grayscale(images: np.ndarray) -> np.ndarray:
    """Convert RGB images (N, H, W, 3) to grayscale images with three equal channels."""
    luma = np.einsum("...c,c", images, _LUMA).round().astype(np.uint8)
    grayscale: np.ndarray = np.repeat(luma[..., None], 3, axis=-1)
    return grayscale


def _check_usable_unchanged(public: Dataset, dataset: Dataset) -> None:
    """Raise a ValueError unless a model for `dataset` can read the public samples as they are."""
    # Only tokenized text has a vocabulary. The caller has tokenized the public text for the same
    # model, so its format needs no check.
    if dataset.vocabulary:
        return
    if not _have_same_format(public, dataset):
        raise ValueError(
            f"its samples do not have the shape and encoding of those in {dataset.name}; choose a "
            "matching dataset, or give a number of training samples to hold out"
        )


def _have_same_format(public: Dataset, dataset: Dataset) -> bool:
    """Return whether two datasets' samples have the same dtype, shape and preprocessing."""
    first = public.train.images[0]
    second = dataset.train.images[0]
    return (
        first.dtype == second.dtype
        and first.shape[1:] == second.shape[1:]
        and public.preprocessing == dataset.preprocessing
    )
