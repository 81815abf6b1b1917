"""Sufficient statistics of features, which clients send instead of gradients (FedOPAL, AFL).

R_k = Σ h hᵀ and C_k = Σ h yᵀ are equations (3) and (7) of FedOPAL, arXiv:2607.08368. For any
partition, the clients' sums add up to the sums over the pooled data. That total is M times the
clients' mean, so gossip averaging recovers it without a server.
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
        num_classes: K.

    Raises:
        ValueError: features that are not finite or whose squares overflow.
    """
    features = h.detach().double()
    gram = features.T @ features
    if not gram.diagonal().isfinite().all():
        bad = (~features.isfinite().all(dim=1)).nonzero()
        if len(bad):
            raise ValueError(
                f"features[{int(bad[0])}]: contains NaN or infinity; check the data"
                " for missing values, or lower the learning rate if training diverged"
            )
        largest = float(features.abs().max())
        raise ValueError(f"features={largest:.3g}: too large to square; scale them below 1e150")
    return gram, features.T @ F.one_hot(y.long(), num_classes).double()


def client_statistics(
    chunks: Iterable[tuple[Tensor, Tensor]], width: int, num_classes: int
) -> Statistics:
    """Accumulate one client's Gram matrix, class sums and class counts over feature batches.

    Args:
        chunks: (n, d) features and (n,) labels.
        width: d.
        num_classes: K.

    Returns:
        Statistics on the CPU.

    Raises:
        ValueError: the features are not finite or their squares overflow.
    """
    totals = Statistics(
        torch.zeros(packed_size(width), dtype=torch.float64),
        torch.zeros(width, num_classes, dtype=torch.float64),
        torch.zeros(num_classes, dtype=torch.float64),
    )
    for h, y in chunks:
        gram, sums = sufficient_statistics(h, y, num_classes)
        totals.gram.add_(pack_symmetric(gram).cpu())
        totals.sums.add_(sums.cpu())
        totals.counts.add_(torch.bincount(y.long(), minlength=num_classes).cpu())
    return totals


def packed_size(width: int) -> int:
    """Return the length of a packed symmetric (d, d) matrix, d(d+1)/2."""
    return width * (width + 1) // 2


def pack_symmetric(matrix: Tensor) -> Tensor:
    """Return the upper triangle of symmetric matrices, row by row: (…, d, d) → (…, d(d+1)/2)."""
    rows, columns = _triangle(matrix)
    return matrix[..., rows, columns]


def unpack_symmetric(packed: Tensor) -> Tensor:
    """Undo `pack_symmetric`: (…, d(d+1)/2) → (…, d, d), exactly symmetric."""
    d = (math.isqrt(8 * packed.shape[-1] + 1) - 1) // 2
    matrix = packed.new_empty(*packed.shape[:-1], d, d)
    rows, columns = _triangle(matrix)
    matrix[..., rows, columns] = packed
    matrix[..., columns, rows] = packed
    return matrix


def _triangle(matrix: Tensor) -> tuple[Tensor, Tensor]:
    d = matrix.shape[-1]
    rows, columns = torch.triu_indices(d, d, device=matrix.device)
    return rows, columns
