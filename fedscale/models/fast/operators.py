"""Replace the CPU kernels of matrix products and convolutions with faster ones, for any model.

The replacement happens below autograd, and keeps each result's dtype and memory layout. It thus
also covers backward passes, and a model or a training loop notices only other rounding errors.
There are three sets of replacements, each for one kind of processor:

- With AVX2, convolutions with 3 × 3 kernels use Winograd's algorithm.
- Where MKL is slow, they do too, all float32 products go to oneDNN, and attention runs in blocks.
- Without bfloat16 instructions, float32 kernels compute the results of bfloat16 operators.

Every operator then passes through Python, even if it is not replaced. `choice` weighs that cost.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.core.torch_internals import (
    can_intercept_operators,
    intercepting_operators,
    tree_map_only,
)
from fedscale.models.fast import attention, products, winograd
from fedscale.models.fast.layouts import layout_of

KernelTable = Mapping[str, Callable[..., Any]]
"""For an operator's name, a function that takes its arguments, or declines by returning None."""


@dataclass(frozen=True)
class Replacements:
    """The kernels that replace operators, and whether oneDNN computes the float32 products."""

    kernels: KernelTable = field(default_factory=dict)
    onednn: bool = False

    def __bool__(self) -> bool:
        """Return whether anything is replaced."""
        return bool(self.kernels) or self.onednn


NONE = Replacements()


class _ThreadState(threading.local):
    replacements: Replacements = NONE


_this_thread = _ThreadState()


def active() -> Replacements:
    """Return the replacements of this thread, which a thread that helps it must use too."""
    return _this_thread.replacements


@contextmanager
def replacing(replacements: Replacements) -> Iterator[None]:
    """Use the replacements in this thread, unless an enclosing block has chosen them already."""
    # The code that counts FLOPs turns oneDNN (`mkldnn`) off. It needs the ordinary operators.
    is_wanted = replacements and not active() and torch.backends.mkldnn.enabled
    if not (is_wanted and can_intercept_operators()):
        yield
        return

    _this_thread.replacements = replacements
    try:
        with _intercepting(replacements) if replacements.kernels else products.in_onednn:
            yield
    finally:
        _this_thread.replacements = NONE


def _intercepting(replacements: Replacements) -> AbstractContextManager[Any]:
    # Every operator runs with the flag. Otherwise, its rounding would depend on whether another
    # thread has set the flag at that moment.
    library = products.in_onednn if replacements.onednn else nullcontext()
    kernels = {**_RELYING_ON_AUTOCAST, **replacements.kernels}

    def call(operator: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        kernel = kernels.get(operator.__name__)
        with library:
            if kernel and all(_is_ordinary(arg) for arg in args if isinstance(arg, Tensor)):
                result = kernel(operator, *args, **kwargs)
                if result is not None:
                    return result
            return operator(*args, **kwargs)

    return intercepting_operators(call)


def _is_ordinary(tensor: Tensor) -> bool:
    is_dense = tensor.layout == torch.strided
    return is_dense and tensor.is_cpu and type(tensor) in (Tensor, nn.Parameter)


def _are_float32(*tensors: Tensor) -> bool:
    return all(tensor.dtype == torch.float32 for tensor in tensors)


def needs_exact_zeros(bias: Tensor | None) -> bool:
    """Return whether a bias is all zero, as some initializations leave it until the first step.

    On a black background, the output is then exactly zero, and a ReLU passes no gradient. The
    rounding errors of a transformed convolution would let it pass, which would change the bias.
    """
    return bias is not None and not bias.any()


# Winograd's algorithm


def suits_winograd(
    weight: Tensor, stride: Sequence[int], dilation: Sequence[int], groups: int
) -> bool:
    """Return whether Winograd's algorithm can compute a convolution."""
    return weight.shape[2:] == (3, 3) and {*stride, *dilation, groups} == {1}


def _winograd_tile(
    images: Tensor, weight: Tensor, options: Sequence[Any], *, backward: bool
) -> int | None:
    """Return the tile size for a convolution, or None if PyTorch's kernel should compute it."""
    stride, padding, dilation, transposed, _, groups = options
    if transposed or not suits_winograd(weight, stride, dilation, groups):
        return None
    if not _are_float32(images, weight) or images.ndim != 4 or len(padding) != 2:
        return None
    batch, channels, height, width = images.shape
    output_size = height + 2 * padding[0] - 2, width + 2 * padding[1] - 2
    if channels != weight.shape[1] or min(output_size) < 1:
        return None  # PyTorch reports the error.
    output_shape = batch, len(weight), *output_size
    plan = winograd.plan(output_shape, channels, layout_of(images), backward=backward)
    return plan.tile if plan.saving > 0 else None


def _convolution(
    _: object, images: Tensor, weight: Tensor, bias: Tensor | None, *options: Any
) -> Tensor | None:
    tile = _winograd_tile(images, weight, options, backward=False)
    if tile is None or needs_exact_zeros(bias):
        return None
    _, padding, *_ = options
    output = winograd.forward(images, weight, padding, tile)
    output = output.contiguous(memory_format=layout_of(images, weight))
    return output if bias is None else output.add_(bias.view(-1, 1, 1))


def _convolution_backward(
    _: object, grad: Tensor, images: Tensor, weight: Tensor, _bias_size: object, *rest: Any
) -> tuple[Tensor, Tensor, Tensor | None] | None:
    *options, (for_images, for_weight, for_bias) = rest
    tile = _winograd_tile(images, weight, options, backward=True)
    if tile is None or not (for_images and for_weight):
        return None
    _, padding, *_ = options
    image_grad, weight_grad = winograd.backward(grad, images, weight, padding, tile)
    layout = layout_of(images, weight)
    bias_grad = grad.sum((0, 2, 3)) if for_bias else None
    return image_grad.contiguous(memory_format=layout), weight_grad, bias_grad


WITH_WINOGRAD = Replacements(
    {"convolution.default": _convolution, "convolution_backward.default": _convolution_backward}
)


# Attention


def _attention(kernel: Callable[..., Any], _: object, *args: Any, **kwargs: Any) -> Any:
    is_supported = args[0].dtype in (torch.float32, torch.bfloat16)
    return kernel(*args, **kwargs) if is_supported else None


_FUSED_ATTENTION = "_scaled_dot_product_flash_attention_for_cpu"
_ATTENTION: KernelTable = {
    f"{_FUSED_ATTENTION}.default": partial(_attention, attention.forward),
    f"{_FUSED_ATTENTION}_backward.default": partial(_attention, attention.backward),
}


# Products in oneDNN


ONLY_ONEDNN = Replacements(onednn=True)
WITH_ONEDNN = Replacements({**WITH_WINOGRAD.kernels, **_ATTENTION}, onednn=True)


# bfloat16 without its instructions


def _in_float32(operator: Any, *args: Any, **kwargs: Any) -> Any:
    """Compute in float32 and round the result, as the instructions for bfloat16 do.

    PyTorch's own kernels take 10 to 60 times as long on a processor without those instructions.
    """
    if args[0].dtype != torch.bfloat16:
        return None
    args, kwargs = tree_map_only(Tensor, _widened, (args, kwargs))
    return tree_map_only(Tensor, Tensor.bfloat16, operator(*args, **kwargs))


def _widened(tensor: Tensor) -> Tensor:
    return tensor.float() if tensor.dtype == torch.bfloat16 else tensor


_RELYING_ON_AUTOCAST: KernelTable = {"_transformer_encoder_layer_fwd.default": _in_float32}
"""This operator leaves casting its weights to autocast, which is off in an intercepted operator."""
_SLOW_IN_BFLOAT16 = "mm", "bmm", "addmm", "baddbmm", "convolution", "convolution_backward"
IN_FLOAT32 = Replacements(
    {**{f"{name}.default": _in_float32 for name in _SLOW_IN_BFLOAT16}, **_ATTENTION}
)
