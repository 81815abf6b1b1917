"""Resize batches of images with antialiasing, within the limits of CUDA's kernel and of memory."""

from __future__ import annotations

from collections.abc import Callable

import torch
import torch.nn.functional as F
from torch import Tensor

_MAX_VALUES = 2**26
"""The number of pixel values that are converted to floats at once: five 4-megapixel photographs."""
_MAX_CUDA_FACTOR = 20
"""The largest factor by which a GPU shrinks images.

CUDA's kernel keeps the filter's weights in 48 KiB of shared memory. Bicubic resizing therefore
fails beyond a factor of 47 in float32, and beyond 23 in float64.
"""


def resize_images(
    images: Tensor,
    size: tuple[int, int],
    mode: str,
    device: torch.device,
    to_floats: Callable[[Tensor], Tensor] = Tensor.float,
) -> Tensor:
    """Return images (N, C, H, W) as floats of the height and width `size`, on `device`.

    Args:
        images: the images, on any device.
        size: the new height and width.
        mode: "bilinear" or "bicubic".
        device: the device of the result.
        to_floats: converts some of the images before they are resized.
    """
    if images.shape[-2:] == size:
        return to_floats(images.to(device))
    factor = max(old / new for old, new in zip(images.shape[-2:], size, strict=True))
    resizing_device = torch.device("cpu") if factor > _MAX_CUDA_FACTOR else device

    def resize(batch: Tensor) -> Tensor:
        floats = to_floats(batch.to(resizing_device))
        resized: Tensor = F.interpolate(floats, size, mode=mode, antialias=True)
        return resized.to(device)

    if images.numel() <= _MAX_VALUES:
        return resize(images)
    batch_size = max(1, _MAX_VALUES // images[0].numel())
    return torch.cat([resize(batch) for batch in images.split(batch_size)])
