"""Faster matrix products with the frozen weights of a language model on a CPU.

In float32, PyTorch multiplies with MKL, which is slower than oneDNN on recent AMD processors. In
bfloat16, it is very slow on processors that lack bfloat16 instructions.
"""

from __future__ import annotations

from functools import cache, partial
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor

from fedscale.core.torch_internals import UnsupportedTorchError, onednn_linear
from fedscale.models.fast import processor
from fedscale.models.prompted.fast import has_native_bfloat16

UPCAST_ROWS = 512
"""Rows of a bfloat16 weight that are converted to float32 at a time."""
MIN_ROWS = 32
"""oneDNN reorders the weight in every call, which does not pay off for fewer rows of input."""


def weight_matrix(layer: Any) -> Tensor:
    """Return a view of a layer's weight as (out, in); GPT-2's layers store the transpose."""
    standard = isinstance(layer, torch.nn.Linear | torch.nn.Embedding)
    weight: Tensor = layer.weight if standard else layer.weight.T
    return weight


def accelerate(model: Any) -> None:
    """Replace the forward pass of a frozen model's linear layers, where that is faster."""
    is_bfloat16 = model.dtype == torch.bfloat16
    gains = not has_native_bfloat16() if is_bfloat16 else _prefers_onednn()
    if model.device.type != "cpu" or not gains:
        return
    function = _UpcastProduct if is_bfloat16 else _Product
    for layer in model.modules():
        # `Conv1D` is GPT-2's linear layer.
        if type(layer) is torch.nn.Linear or type(layer).__name__ == "Conv1D":
            layer.forward = partial(_forward, function, weight_matrix(layer), layer.bias)


def _prefers_onednn() -> bool:
    return processor.has_slow_mkl() and _onednn_works()


@cache
def _onednn_works() -> bool:
    """Test the operator, which is not part of PyTorch's public API."""
    # Products of small integers are exact. The weight may have either layout.
    x = torch.arange(6.0).float().view(2, 3)
    weight = torch.arange(9.0).float().view(3, 3)
    try:
        return all(torch.equal(onednn_linear(x, w), x @ w.T) for w in (weight, weight.T))
    except UnsupportedTorchError, RuntimeError, TypeError:
        return False


def _forward(function: Any, weight: Tensor, bias: Tensor | None, x: Tensor) -> Tensor:
    output: Tensor = function.apply(x, weight)
    return output if bias is None else output + bias


def product(x: Tensor, weight: Tensor) -> Tensor:
    """Return x·Wᵀ in float32, without recording it for autograd."""
    is_large = x.numel() >= MIN_ROWS * x.shape[-1]
    if is_large and x.is_cpu and torch.backends.mkldnn.enabled and _prefers_onednn():
        return onednn_linear(x, weight)
    return F.linear(x, weight)


class _Product(torch.autograd.Function):
    """An autograd function that computes x·Wᵀ for a frozen float32 weight W."""

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.weight = weight
        return product(x, weight).detach()  # Not a view, so the model may modify it in place.

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None]:
        return _Product.apply(grads[0], ctx.weight.T), None


class _UpcastProduct(torch.autograd.Function):
    """An autograd function that computes x·Wᵀ in float32 for a frozen bfloat16 weight W.

    To save memory, W is converted a few rows at a time and no float32 copy is kept.
    """

    @staticmethod
    def forward(ctx: Any, x: Tensor, weight: Tensor) -> Tensor:
        ctx.blocks = weight.split(UPCAST_ROWS)
        x = x.float()
        return torch.cat([F.linear(x, rows.float()).to(weight.dtype) for rows in ctx.blocks], -1)

    @staticmethod
    def backward(ctx: Any, *grads: Tensor) -> tuple[Tensor, None]:
        pairs = zip(grads[0].split(UPCAST_ROWS, -1), ctx.blocks, strict=True)
        total: Any = sum(part.float() @ rows.float() for part, rows in pairs)
        return total.to(grads[0].dtype), None
