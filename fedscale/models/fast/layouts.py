"""Find and change the memory layout of a batch of images.

In PyTorch's default layout, each channel is a contiguous image. In the channels-last layout, the
channels of each pixel are adjacent, which lets a CPU convolve and pool with its vector registers.
"""

from __future__ import annotations

import torch
from torch import Tensor


def is_channels_last(images: Tensor) -> bool:
    """Return whether the strides are those of the channels-last layout, or of a slice of it."""
    sample, channel, row, column = images.stride()
    is_ordered = channel == 1 and images.shape[1] <= column <= row <= sample
    return is_ordered and sample > 1  # PyTorch takes single values to have the default layout.


def layout_of(*tensors: Tensor) -> torch.memory_format:
    """Return the layout of the result when PyTorch convolves or pools these images and weights."""
    return torch.channels_last if any(map(is_channels_last, tensors)) else torch.contiguous_format


def to_layout(images: Tensor, layout: torch.memory_format) -> Tensor:
    """Return images in a layout; `contiguous` alone would keep a single channel's strides."""
    original = layout_of(images)
    if original == layout:
        return images.contiguous(memory_format=layout)
    if layout == torch.channels_last:  # vmap cannot clone to this layout, but it can permute.
        pixels = images.permute(0, 2, 3, 1).clone(memory_format=torch.contiguous_format)
        converted = pixels.permute(0, 3, 1, 2)
    else:
        converted = images.clone(memory_format=layout)
    return with_gradient_in(converted, original)


def with_gradient_in(images: Tensor, layout: torch.memory_format) -> Tensor:
    """Return `images`, whose gradient will be converted to the layout of the preceding layer.

    A backward pass that mixes the two layouts is slow.
    """

    def convert(grad: Tensor | None) -> Tensor | None:
        if grad is None or (layout == torch.channels_last and is_channels_last(grad)):
            return grad
        return to_layout(grad, layout)

    if images.requires_grad:
        images.register_hook(convert)
    return images
