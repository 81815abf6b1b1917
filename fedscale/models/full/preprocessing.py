"""Input preprocessing for custom models.

A worker converts the samples once with `inputs` and caches the result. `ready` then finishes each
batch just before its forward pass.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, field
from functools import lru_cache
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch import Tensor

from fedscale.data.custom.packing import InputLayout
from fedscale.models.passes import to_device
from fedscale.models.resizing import resize_images

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset

FALLBACK_IMAGE_SIZE = (32, 32)
"""The size to which images are resized if a dataset has several sizes."""


@dataclass(frozen=True)
class InputTransform:
    """Resizes and normalizes images for a model; other inputs are only converted to tensors.

    Attributes:
        shape: the shape of one sample; (channels, height, width) for images.
        has_images: whether the samples are images.
        mixed: whether the images differ in size.
        size: (H, W) to resize images to before each forward pass; None keeps their size.
        mean, std: per-channel normalization of values in [0, 1]; the defaults give [−1, 1].
        learned: the image width used in pretraining; 0 if the model is not pretrained.
        layout: how a row holds the inputs of a model that has several; otherwise None.
        mean_image: the pixels (channels, height, width) to subtract instead of `mean`, or None.
        averages_channels: whether the only channel is the mean of all three, and not the first.
    """

    shape: tuple[int, ...]
    has_images: bool
    mixed: bool = False
    size: tuple[int, int] | None = None
    mean: Sequence[float] = (0.5,)
    std: Sequence[float] = (0.5,)
    learned: int = 0
    layout: InputLayout | None = None
    mean_image: Tensor | None = field(default=None, compare=False)
    averages_channels: bool = False

    @staticmethod
    def of(dataset: Dataset, grey: bool) -> InputTransform:
        """Return the preprocessing for a dataset.

        Raises:
            ValueError: samples other than images differ in shape.
        """
        # `images` has one array of samples per source dataset, even if they are not images.
        arrays = (*dataset.train.images, *dataset.test.images)
        shapes = sorted({array.shape[1:] for array in arrays})
        if all(_is_rgb(array) for array in arrays):
            mixed = len(shapes) > 1
            size = FALLBACK_IMAGE_SIZE if mixed else shapes[0][:2]
            channels = 1 if grey else 3
            mean_image = None
            if dataset._mean_image is not None:  # (H, W, 3), with `data.scale=center`
                mean_image = torch.tensor(dataset._mean_image).permute(2, 0, 1)[:channels]
            black, white = dataset._kept_range or (-1.0, 1.0)
            return InputTransform(
                shape=(channels, *size),
                has_images=True,
                mixed=mixed,
                mean=(-black / (white - black),),
                std=(1 / (white - black),),
                mean_image=mean_image,
            )
        if len(shapes) > 1:
            raise ValueError(
                f"{dataset.name}: samples have different shapes {shapes}; pad them to one shape"
            )
        layout = InputLayout.read(dataset.preprocessing)
        return InputTransform(shape=shapes[0], has_images=False, layout=layout)

    def inputs(self, array: np.ndarray, device: torch.device) -> Tensor:
        """Convert an array of samples to the tensor that a worker caches for training.

        Images become channels-first and stay bytes, which `ready` normalizes batch by batch. Images
        that must be resized to a common size become floats, and are normalized at once.
        """
        if not self.has_images:
            kind = torch.float32 if array.dtype.kind == "f" else torch.int64
            return torch.tensor(array, dtype=kind, device=device)
        size = (self.shape[1], self.shape[2])
        if self.averages_channels:
            grey = torch.from_numpy(array.mean(3, dtype=np.float32))[:, None]
            return self._normalized(resize_images(grey, size, "bilinear", device))
        channels = array[..., : self.shape[0]].transpose(0, 3, 1, 2)
        x = torch.from_numpy(np.array(channels, order="C"))
        if self.mixed or x.shape[-2:] != size or x.dtype != torch.uint8:
            return self._normalized(resize_images(x, size, "bilinear", device))
        return x.to(device, non_blocking=True)

    def keeps_pixels(self, array: np.ndarray) -> bool:
        """Return whether `array` has byte or float images that `inputs` leaves at their size."""
        if self.has_images:
            return array.shape[1:3] == self.shape[1:]
        return array.dtype.kind == "f"

    def ready(self, x: Tensor) -> Tensor:
        """Resize and normalize a batch of images for the model; return other inputs unchanged.

        Float images are already normalized, so a second call changes nothing.
        """
        if not self.has_images:
            return x
        are_bytes = x.dtype == torch.uint8
        if self.size:
            x = _resized(x, self.size)
        x = x.float()
        if are_bytes:
            x = self._normalized(x)
        return x

    def _normalized(self, x: Tensor) -> Tensor:
        """Normalize a temporary float tensor with values from 0 to 255, in place."""
        std, shift = _normalization(tuple(self.mean), tuple(self.std), x.device)
        if self.mean_image is not None:
            shift = _image_shift(self.mean_image, std, x.shape[-2], x.shape[-1])
        if len(shift) > x.shape[-3]:  # One channel becomes three.
            return x / std - shift
        return x.div_(std).sub_(shift)

    def unpack(self, x: Tensor) -> Any:
        """Return the tuple or dictionary of inputs that a batch holds, or `x` if it is only one."""
        return x if self.layout is None else self.layout.unpack(x)

    def remarks(self, network: str, width: int) -> tuple[str, ...]:
        """Return a warning if the input images are much smaller than the pretraining images.

        The result is an empty tuple unless `width` is at most half the pretraining width.
        """
        if not self.has_images or 2 * width > self.learned:
            return ()
        return (
            f"{network} was pretrained on images {self.learned} pixels wide and is given {width}: "
            f"backbone.image_size={self.learned} is slower but may be far more accurate",
        )


def _is_rgb(array: np.ndarray) -> bool:
    """Return whether an array has byte images of shape (N, H, W, 3)."""
    return array.dtype == np.uint8 and array.ndim == 4 and array.shape[3] == 3


@lru_cache(maxsize=16)
@torch.inference_mode(mode=False)  # Training may use tensors that evaluation has cached.
def _normalization(
    mean: tuple[float, ...], std: tuple[float, ...], device: torch.device
) -> tuple[Tensor, Tensor]:
    """Return the divisor and then the offset that normalize values from 0 to 255."""
    center = to_device(mean, device).float().view(-1, 1, 1) * 255
    scale = to_device(std, device).float().view(-1, 1, 1) * 255
    return scale, center / scale


@lru_cache(maxsize=16)
@torch.inference_mode(mode=False)
def _image_shift(mean_image: Tensor, std: Tensor, height: int, width: int) -> Tensor:
    """Return the offset that centers images after their division by `std`, on its device."""
    return (_resized(mean_image.to(std.device), (height, width)) / std).contiguous()


def _resized(x: Tensor, size: tuple[int, int]) -> Tensor:
    if x.shape[-2:] == size:
        return x
    flat = x.reshape(-1, *x.shape[-3:])
    resized = resize_images(flat, size, "bilinear", x.device)
    return resized.view(*x.shape[:-2], *size)
