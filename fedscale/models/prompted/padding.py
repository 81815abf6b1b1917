"""Index the clients' concatenated batches in a tensor that pads them all to the same size."""

from __future__ import annotations

from functools import lru_cache
from typing import NamedTuple

import numpy as np
import torch
from torch import Tensor


class PaddedIndices(NamedTuple):
    """Two indices for each image of the concatenated batches.

    For example, the batch sizes (2, 1) with `pad=3` give the owners 0, 0, 1 and the rows 0, 1, 3.
    """

    owners: Tensor
    """The image's client."""
    rows: Tensor
    """The image's row in the padded tensor, which is c·pad + i for the i-th image of client c."""


@lru_cache(256)
def padded_indices(sizes: tuple[int, ...], pad: int, device: torch.device) -> PaddedIndices:
    """Return the indices for batches of the given `sizes` that are each padded to `pad` rows."""
    owners = np.repeat(np.arange(len(sizes)), sizes)
    rows = np.concatenate([client * pad + np.arange(size) for client, size in enumerate(sizes)])
    return PaddedIndices(torch.tensor(owners, device=device), torch.tensor(rows, device=device))
