"""Random crop and flip augmentation, for use in a custom model's `forward`."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor


def crops_and_flips(images: Tensor, pad: int = 4, *, flip: bool = True) -> Tensor:
    """Randomly shift and horizontally flip each image of a batch, with reflection padding.

    Args:
        images: a tensor of shape (batch, channels, height, width).
        pad: the maximum shift in pixels.
        flip: whether to flip each image with probability 0.5.

    Examples:
        >>> import fedscale as fs
        >>> import torch
        >>> fs.crops_and_flips(torch.rand(8, 3, 32, 32), pad=4).shape
        torch.Size([8, 3, 32, 32])
    """
    count, _, height, width = images.shape
    if not 0 <= pad < min(height, width):
        raise ValueError(
            f"pad={pad}: the value must be 0 to {min(height, width) - 1}, because the random shift "
            "must be smaller than the image's height and width"
        )
    device = images.device
    padded = F.pad(images, (pad,) * 4, mode="reflect")
    # Each image is cropped from its padded version, at its own offset from 0 to 2 * pad. `top` and
    # `left` have the shape (batch, 1), and `rows` and `columns` list each crop's pixel positions.
    top, left = torch.randint(2 * pad + 1, (2, count, 1), device=device)
    rows = top + torch.arange(height, device=device)  # (batch, height)
    columns = left + torch.arange(width, device=device)  # (batch, width)
    if flip:
        mirrored = torch.rand(count, 1, device=device) < 0.5
        # Reading an image's columns in reverse order flips it.
        columns = torch.where(mirrored, columns.flip(1), columns)
    samples = torch.arange(count, device=device)
    pixels = padded.permute(0, 2, 3, 1)  # (batch, padded height, padded width, channels)
    # The three indices broadcast to (batch, height, width), so that
    # crops[n, i, j] = pixels[n, rows[n, i], columns[n, j]].
    crops = pixels[samples[:, None, None], rows[:, :, None], columns[:, None, :]]
    return crops.permute(0, 3, 1, 2)
