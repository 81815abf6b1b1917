"""Feature statistics from which a linear classifier is computed in closed form (FedOPAL, AFL).

Each client sends the Gram matrix of its features and their per-class sums (equations 3 and 7 of
FedOPAL, arXiv:2607.08368). Added over the clients, these equal the statistics of the pooled data
for any partition. Gossip averaging recovers this total, divided by the number of clients.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from typing import NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor


class Statistics(NamedTuple):
    """One client's feature Gram matrix, per-class feature sums and class counts, in float64.

    Below, h is a sample's d-dimensional feature vector and y its one-hot label over K classes.

    Attributes:
        gram: (d(d+1)/2,), Σ h hᵀ as packed by `pack_symmetric`.
        sums: (d, K), Σ h yᵀ; its columns are the sums of the features of a class.
        counts: (K,), samples per class.
    """

    gram: Tensor
    sums: Tensor
    counts: Tensor


def sufficient_statistics(h: Tensor, y: Tensor, num_classes: int) -> tuple[Tensor, Tensor]:
    """Return the feature Gram matrix and the per-class feature sums, in float64.

    These are R = Σ h hᵀ (d, d) and C = Σ h yᵀ (d, K), with y one-hot encoded.

    Args:
        h: (N, d) features of any floating type; N may be 0.
        y: (N,) integer labels in 0 … K−1; classes may be absent.
        num_classes: the number of classes K.

    Raises:
        ValueError: features that are not finite or whose squares overflow.
    """
    features = h.detach().double()
    gram = features.T @ features
    if not gram.diagonal().isfinite().all():
        bad = (~features.isfinite().all(dim=1)).nonzero()
        if len(bad):
            sample = int(bad[0])
            raise ValueError(
                f"features[{sample}]: this sample's feature vector contains NaN or infinity; check "
                "the data for missing values, or lower the learning rate if training diverged"
            )
        largest = float(features.abs().max())
        raise ValueError(
            f"feature values up to {largest:.3g} are too large to square for the Gram matrix; "
            "scale the features below 1e150"
        )
    one_hot = F.one_hot(y.long(), num_classes).double()
    return gram, features.T @ one_hot


def client_statistics(
    chunks: Iterable[tuple[Tensor, Tensor]], width: int, num_classes: int
) -> Statistics:
    """Accumulate one client's Gram matrix, class sums and class counts over feature batches.

    Args:
        chunks: batches of (n, d) features and (n,) labels.
        width: the feature dimension d.
        num_classes: the number of classes.

    Returns:
        Statistics on the CPU.

    Raises:
        ValueError: the features are not finite or their squares overflow.
    """
    totals = Statistics(
        gram=torch.zeros(packed_size(width), dtype=torch.float64),
        sums=torch.zeros(width, num_classes, dtype=torch.float64),
        counts=torch.zeros(num_classes, dtype=torch.float64),
    )
    for h, y in chunks:
        gram, sums = sufficient_statistics(h, y, num_classes)
        totals.gram.add_(pack_symmetric(gram).cpu())
        totals.sums.add_(sums.cpu())
        totals.counts.add_(torch.bincount(y.long(), minlength=num_classes).cpu())
    return totals


def packed_size(width: int) -> int:
    """Return the number of values in the upper triangle of a `width` × `width` matrix."""
    return width * (width + 1) // 2


def pack_symmetric(matrix: Tensor) -> Tensor:
    """Return the upper triangle of symmetric matrices, row by row: (…, d, d) → (…, d(d+1)/2)."""
    rows, columns = _triangle(matrix)
    return matrix[..., rows, columns]


def unpack_symmetric(packed: Tensor) -> Tensor:
    """Rebuild symmetric matrices from flattened upper triangles: (…, d(d+1)/2) → (…, d, d)."""
    d = (math.isqrt(8 * packed.shape[-1] + 1) - 1) // 2  # The inverse of `packed_size`.
    matrix = packed.new_empty(*packed.shape[:-1], d, d)
    rows, columns = _triangle(matrix)
    matrix[..., rows, columns] = packed
    matrix[..., columns, rows] = packed
    return matrix


def _triangle(matrix: Tensor) -> tuple[Tensor, Tensor]:
    d = matrix.shape[-1]
    rows, columns = torch.triu_indices(d, d, device=matrix.device)
    return rows, columns
