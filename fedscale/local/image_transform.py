"""Apply the transform of `augment` to stored images, one image at a time, as a dataset would.

The result has the format of the stored images, so that the model preprocesses training and held-out
images alike.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

import numpy as np
import torch
from PIL import Image

from fedscale.core.part import ConfigError
from fedscale.data.custom.images import float_images
from fedscale.data.generators import Generators, fixed_seeds
from fedscale.identity.datasets import own_generators

_TRIALS = 8
_ROUNDING_ERROR = 1e-3


def _channels_first(image: np.ndarray) -> torch.Tensor:
    return torch.from_numpy(image.transpose(2, 0, 1).copy())


def _fractions(image: np.ndarray) -> torch.Tensor:
    return _channels_first(image) / 255


_BYTE_FORMS: tuple[Callable[[np.ndarray], Any], ...] = (
    Image.fromarray,
    _channels_first,
    _fractions,
)
"""The forms in which a transform may take an 8-bit image (H, W, 3), by preference."""


@dataclass(frozen=True)
class ImageTransform:
    """A user's transform, with the form in which it takes images."""

    transform: Callable[..., Any]
    form: Callable[[np.ndarray], Any]
    generators: Generators

    def __call__(
        self, images: np.ndarray, masks: np.ndarray | None, seeds: np.ndarray
    ) -> tuple[np.ndarray, np.ndarray | None]:
        """Transform a batch of stored images and any masks, each with its own seed."""
        results = images.copy()
        pixels = results if results.dtype == np.uint8 else float_images.channels_last(results)
        masks = None if masks is None else masks.copy()
        with self.generators.preserved():
            for row, seed in enumerate(seeds.tolist()):
                self.generators.seed(seed)
                image, mask = self.apply(pixels[row], None if masks is None else masks[row])
                if pixels.dtype == np.uint8 and image.dtype.kind == "f":
                    image = np.rint(image.clip(0, 1) * 255)
                pixels[row] = image
                if masks is not None:
                    masks[row] = mask
        return results, masks

    def apply(self, image: np.ndarray, mask: np.ndarray | None) -> tuple[np.ndarray, Any]:
        """Return the transformed image (H, W, channels), and its mask or None."""
        if mask is None:
            return _channels_last(self.transform(self.form(image))), None
        from torchvision import tv_tensors

        result, new_mask = self.transform(self.form(image), tv_tensors.Mask(mask.copy()))
        return _channels_last(result), np.asarray(new_mask)


def _channels_last(image: Any) -> np.ndarray:
    if isinstance(image, torch.Tensor):
        return image.numpy(force=True).transpose(1, 2, 0)
    if not isinstance(image, Image.Image | np.ndarray):
        raise TypeError(f"it returns a {type(image).__name__}, not an image")
    return np.atleast_3d(np.asarray(image))


@lru_cache(maxsize=32)
def image_transform(
    augment: Any, shape: tuple[int, ...], dtype: np.dtype[Any], has_masks: bool
) -> ImageTransform:
    """Build the transform of the component `augment`, and try it on an image of this format.

    Raises:
        ConfigError: the transform fails, or its results do not have the images' format.
    """
    noise = np.random.default_rng(0).random((1, *shape), np.float32)
    are_bytes = dtype == np.uint8
    image = (noise * 256).astype(np.uint8)[0] if are_bytes else float_images.channels_last(noise)[0]
    mask = np.zeros(image.shape[:2], np.int16) if has_masks else None
    errors = []
    for form in _BYTE_FORMS if are_bytes else (_channels_first,):
        try:
            transform = augment.build()
            candidate = ImageTransform(transform, form, Generators(own_generators(transform)))
            results = _trial_results(candidate, image, mask)
            repeated = _trial_results(candidate, image, mask)
        except Exception as error:  # The user's code may raise anything.
            errors.append(f"{type(error).__name__}: {error}".splitlines()[0])
            continue
        if problem := _format_problem(transform, image, results, repeated):
            raise ConfigError(f"{augment.as_setting}: {problem}")
        return candidate
    height, width = image.shape[:2]
    remedy = "it must take one PIL image or tensor, and return one"
    if has_masks:
        remedy = "it must take and return an image and a mask, as torchvision.transforms.v2 does"
    raise ConfigError(
        f"{augment.as_setting}: the transform fails on an image of {height}x{width} "
        f"({errors[0]}); {remedy}"
    )


def _trial_results(
    candidate: ImageTransform, image: np.ndarray, mask: np.ndarray | None
) -> list[np.ndarray]:
    results = []
    for seed in fixed_seeds(range(_TRIALS)):
        with candidate.generators.seeded(seed):
            result, _ = candidate.apply(image.copy(), mask)
        results.append(result)
    return results


def _format_problem(
    transform: Any, image: np.ndarray, results: list[np.ndarray], repeated: list[np.ndarray]
) -> str:
    """Return why the results of a transform cannot replace `image`, or ""."""
    height, width, channels = image.shape
    for result in results:
        if result.shape[:2] != (height, width) or result.shape[2] not in (1, channels):
            return (
                f"the transform turns images of shape {image.shape} into {result.shape}, but "
                "held-out images keep theirs; let it keep the shape, and resize all images with "
                "data.image_size"
            )
    leaves_range = image.dtype == np.uint8 and all(map(_is_out_of_range, results))
    if leaves_range or _has_normalize(transform):
        return (
            "the transform normalizes images, but held-out images do not pass through it; remove "
            "Normalize, and normalize in the model or in a Dataset of your own"
        )
    if not all(map(np.array_equal, results, repeated)):
        return (
            "the transform does not follow any seed, so no run could be repeated; draw from "
            "torch, numpy.random or random"
        )
    return ""


def _is_out_of_range(result: np.ndarray) -> bool:
    """Return whether floats are mostly not fractions of white. Some noise may be clipped."""
    is_outside = (result < -_ROUNDING_ERROR) | (result > 1 + _ROUNDING_ERROR)
    return result.dtype.kind == "f" and bool(is_outside.mean() > 0.4)


def _has_normalize(transform: Any) -> bool:
    is_sequential = isinstance(transform, torch.nn.Sequential)
    steps = transform if is_sequential else getattr(transform, "transforms", ())
    return type(transform).__name__ == "Normalize" or any(map(_has_normalize, steps))
