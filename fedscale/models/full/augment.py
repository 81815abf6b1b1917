"""Random crops and flips, for the `forward` of a network of one's own."""

from __future__ import annotations

import torch
import torch.nn.functional as F
from torch import Tensor


def crops_and_flips(images: Tensor, pad: int = 4, *, flip: bool = True) -> Tensor:
    """Return each picture shifted at random by up to `pad` pixels, and half of them mirrored.

    Every picture of the batch draws for itself. What lay outside is the picture's reflection.

    Args:
        images: (B, c, H, W).
        pad: pixels.
        flip: whether some are mirrored.
    """
    count, _, height, width = images.shape
    if not 0 <= pad < min(height, width):
        raise ValueError(f"pad={pad}: must be 0 to {min(height, width) - 1}")
    padded = F.pad(images, (pad,) * 4, "reflect")
    each, row, column = (torch.arange(n, device=images.device) for n in (count, height, width))
    top, left = torch.randint(2 * pad + 1, (2, count, 1), device=images.device)
    rows, columns = top + row, left + column
    if flip:
        mirrored = torch.rand(count, 1, device=images.device) < 0.5
        columns = torch.where(mirrored, columns.flip(1), columns)
    found = padded.permute(0, 2, 3, 1)[each[:, None, None], rows[:, :, None], columns[:, None]]
    return found.permute(0, 3, 1, 2)
