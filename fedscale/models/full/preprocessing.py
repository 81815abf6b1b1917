"""How samples are given to a network of a user's own."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset

MIXED = (32, 32)
"""Size of pictures where a dataset has several."""


@dataclass(frozen=True)
class View:
    """Pictures become float (N, c, H, W) in −1 … 1, all other arrays are passed as they are.

    Attributes:
        shape: of one sample: (c, H, W) of a picture, c = 1 if all are grey.
        pictures: whether the samples are pictures.
        mixed: whether they have several sizes.
        size: (H, W) that pictures are resized to before each pass; None = as they are.
        mean, std: of every channel on the scale 0 … 1; −1 … 1 is 0.5 and 0.5.
        learned: width of the pictures from which the network's weights come; 0 = it has none.
    """

    shape: tuple[int, ...]
    pictures: bool
    mixed: bool = False
    size: tuple[int, int] | None = None
    mean: Sequence[float] = (0.5,)
    std: Sequence[float] = (0.5,)
    learned: int = 0

    @staticmethod
    def of(dataset: Dataset, grey: bool) -> View:
        """Return the view of a dataset's samples.

        Raises:
            ValueError: its domains have samples of different shapes, and they are no pictures.
        """
        arrays = (*dataset.train.images, *dataset.test.images)
        shapes = sorted({array.shape[1:] for array in arrays})
        if all(each.dtype == np.uint8 and each.ndim == 4 and each.shape[3] == 3 for each in arrays):
            size = shapes[0][:2] if len(shapes) == 1 else MIXED
            return View((1 if grey else 3, *size), True, len(shapes) > 1)
        if len(shapes) > 1:
            raise ValueError(
                f"{dataset.name}: samples of the shapes {shapes}; allowed is one shape"
            )
        return View(shapes[0], False)

    def inputs(self, array: np.ndarray, device: torch.device) -> Tensor:
        """Return samples as they are kept: pictures as (N, c, H, W) on the scale 0 … 255.

        Pictures of another size than the dataset's are resized.
        """
        if not self.pictures:
            kind = torch.float32 if array.dtype.kind == "f" else torch.int64
            return torch.tensor(array, dtype=kind, device=device)
        channels = array[..., : self.shape[0]].transpose(0, 3, 1, 2)
        x = torch.tensor(np.ascontiguousarray(channels), device=device)
        size = (self.shape[1], self.shape[2])
        return _resized(x.float(), size) if self.mixed or x.shape[-2:] != size else x

    def ready(self, x: Tensor) -> Tensor:
        """Return kept samples (…, c, H, W) as the network is given them."""
        if not self.pictures:
            return x
        x = x.float()
        x = _resized(x, self.size) if self.size else x
        mean, std = (x.new_tensor(values).view(-1, 1, 1) * 255 for values in (self.mean, self.std))
        return x / std - mean / std

    def remarks(self, network: str, width: int) -> tuple[str, ...]:
        """Say whether a network learned from much wider pictures than it is given."""
        if not self.pictures or 2 * width > self.learned:
            return ()
        return (
            f"{network} learned from pictures {self.learned} pixels wide and is given {width}: "
            f"backbone.image_size={self.learned} takes longer and may be far more accurate",
        )


def _resized(x: Tensor, size: tuple[int, int]) -> Tensor:
    if x.shape[-2:] == size:
        return x
    flat = x.reshape(-1, *x.shape[-3:])
    resized = F.interpolate(flat, size=size, mode="bilinear", antialias=True)
    return resized.view(*x.shape[:-2], *size)
