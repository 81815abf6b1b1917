"""Find and change the memory layout of a batch of images.

In PyTorch's default layout, each channel is a contiguous image. In the channels-last layout, the
channels of each pixel are adjacent, which lets a CPU convolve and pool with its vector registers.
"""

from __future__ import annotations

import torch
from torch import Tensor


def is_channels_last(images: Tensor) -> bool:
    """Return whether the strides are those of the channels-last layout, or of a slice of it."""
    return images.stride(1) == 1 and images.stride(3) >= images.shape[1]


def layout_of(*tensors: Tensor) -> torch.memory_format:
    """Return the layout of the result when PyTorch convolves or pools these images and weights."""
    return torch.channels_last if any(map(is_channels_last, tensors)) else torch.contiguous_format


def to_layout(images: Tensor, layout: torch.memory_format) -> Tensor:
    """Return images in a layout; `contiguous` alone would keep a single channel's strides.

    A hook converts the gradient back to the layout that the images had. Otherwise, the backward
    pass of the preceding layer would mix the two layouts, which is slow.
    """
    original = layout_of(images)
    if original == layout:
        return images.contiguous(memory_format=layout)

    def restore_layout(grad: Tensor | None) -> Tensor | None:
        return None if grad is None else grad.contiguous(memory_format=original)

    if layout == torch.channels_last:  # vmap cannot clone to this layout, but it can permute.
        pixels = images.permute(0, 2, 3, 1).clone(memory_format=torch.contiguous_format)
        converted = pixels.permute(0, 3, 1, 2)
    else:
        converted = images.clone(memory_format=layout)
    if converted.requires_grad:
        converted.register_hook(restore_layout)
    return converted
