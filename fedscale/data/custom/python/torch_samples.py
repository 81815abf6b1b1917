"""Combine the samples that a PyTorch dataset returns one by one into arrays."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from statistics import multimode
from typing import Any

import numpy as np

from fedscale.data.custom.images import decoding
from fedscale.data.custom.packing import InputArrays
from fedscale.data.custom.python.torch_items import Items
from fedscale.data.custom.table import BadDataError
from fedscale.data.custom.text.texts import Texts
from fedscale.data.custom.values import pad_tokens


def inputs_of(sample: Any) -> list[Any]:
    """Return the entries of a sample that has several inputs, or else just the sample."""
    if isinstance(sample, Mapping):
        return list(sample.values())
    if isinstance(sample, tuple | list) and sample and hasattr(sample[0], "shape"):
        return list(sample)
    return [sample]


def is_image(sample: Any) -> bool:
    """Return whether a sample is a PIL image or the bytes of an image file."""
    return isinstance(sample, bytes) or hasattr(sample, "getbands")


def common_image_format(splits: Sequence[Items]) -> tuple[tuple[int, int] | None, int]:
    """Return the size to which all images are decoded, and the low bits that 16-bit ones lose.

    The size is None if the first split has no PIL images or image files.
    """
    # Each image is described by its size and its largest 16-bit value.
    images_by_split = [
        [_inspect(sample) for sample in split.samples if is_image(sample)] for split in splits
    ]
    # This is 0 if there are no 16-bit images.
    brightest = max((value for images in images_by_split for _, value in images), default=0)
    shift = decoding.bits_to_drop(brightest) if brightest else 8
    # Take the most common size of the first split; of equally common ones, the smallest.
    common_sizes = multimode(size for size, _ in images_by_split[0])
    size = min(common_sizes, default=None)
    return size, shift


def _inspect(image: Any) -> tuple[tuple[int, int], int]:
    """Return an image's size and its largest pixel value if it is 16-bit (0 if it is 8-bit)."""
    if not isinstance(image, bytes):
        return image.size, decoding.brightest_value(image)
    try:
        return decoding.inspect_image(image)
    except OSError:
        raise BadDataError(
            "a sample consists of bytes that are not an image file; make the dataset's "
            "__getitem__ decode the bytes and return a tensor or an array"
        ) from None


def combine_samples(samples: list[Any], are_multi_input: bool) -> tuple[Any, bool]:
    """Return a split's samples as arrays, and whether they are padded token sequences."""
    if are_multi_input:  # `InputArrays` holds one array per input of the model.
        return InputArrays.of_samples(samples, _stack), False
    stacked = _stack(samples)
    # `_stack` accepts different shapes only for token sequences, which it pads.
    shapes = {np.shape(x) for x in samples if not isinstance(x, str)}
    return stacked, len(shapes) > 1


def _stack(samples: list[Any]) -> np.ndarray | Texts:
    """Combine samples into one array, padding token sequences of different lengths."""
    if all(isinstance(sample, str) for sample in samples):
        return Texts.of(samples)
    shapes = {np.shape(sample) for sample in samples}
    if len(shapes) > 1 and all(len(shape) == 1 for shape in shapes):
        return pad_tokens(samples)[0]
    if len(shapes) > 1:
        raise BadDataError(
            f"the samples have {len(shapes)} different shapes and cannot be stacked; add a "
            "transform that resizes them to one shape"
        )
    return np.stack([np.asarray(sample) for sample in samples])
