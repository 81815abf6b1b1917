"""Multiply large float32 matrices with oneDNN on the processors where PyTorch's MKL is slow.

oneDNN's operator is called directly. `torch.set_float32_matmul_precision("medium")` would select it
too, but that flag is global, permits rounding to bfloat16 and slows down fused attention.
"""

from __future__ import annotations

from functools import cache

import torch
from torch import Tensor

from fedscale.core.torch_internals import UnsupportedTorchError, onednn_linear
from fedscale.models.fast import processor

MIN_SIDE = 32
"""oneDNN reorders one matrix in every call, which does not pay off for a thinner product."""
MIN_MULTIPLICATIONS = 2**23
"""oneDNN's fixed cost of about 20 µs per call is a fifth of MKL's time for a product this large."""


def prefers_onednn() -> bool:
    """Return whether large products should go to oneDNN on this processor."""
    return processor.has_slow_mkl() and _onednn_works()


@cache
def _onednn_works() -> bool:
    """Test the operator, which is not part of PyTorch's public API."""
    # Products of small integers are exact. The weight may have either layout.
    x = torch.arange(6.0).float().view(2, 3)
    weight = torch.arange(9.0).float().view(3, 3)
    try:
        return all(torch.equal(onednn_linear(x, w), x @ w.T) for w in (weight, weight.T))
    except (UnsupportedTorchError, RuntimeError, TypeError):
        return False


def is_large(rows: int, inner: int, columns: int) -> bool:
    """Return whether oneDNN pays off for matrices of shapes (rows, inner) and (inner, columns)."""
    return min(rows, inner, columns) >= MIN_SIDE and rows * inner * columns >= MIN_MULTIPLICATIONS


def onednn_product(left: Tensor, right: Tensor) -> Tensor:
    """Return the contiguous product of two float32 matrices, or of two batches of matrices."""
    if left.ndim == 3:
        products = list(map(onednn_product, left, right))
        return products[0][None] if len(products) == 1 else torch.stack(products)
    # oneDNN copies its first operand unless that is contiguous, which a weight gradient's is not.
    # The transposed product needs copies of the other two matrices instead, which may be smaller.
    result_size = len(left) * right.shape[1]
    if not left.is_contiguous() and right.numel() + result_size < left.numel():
        return onednn_linear(right.T, _dense(left)).T.contiguous()
    return onednn_linear(left, _dense(right.T))


def _dense(matrix: Tensor) -> Tensor:
    """Copy a matrix unless it is stored without gaps, by rows or by columns."""
    return matrix if matrix.T.is_contiguous() else matrix.contiguous()
