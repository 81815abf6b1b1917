"""Replace the CPU kernels of matrix products and convolutions with faster ones, for any model.

The replacement happens below autograd, and keeps each result's dtype and memory layout. It thus
also covers backward passes, and a model or a training loop notices only other rounding errors.
There are three sets of replacements, each for one kind of processor:

- With AVX2, convolutions with 3 × 3 kernels use Winograd's algorithm.
- Where MKL is slow, large products go to oneDNN.
- Without bfloat16 instructions, float32 kernels compute the results of bfloat16 operators.

Every operator then passes through Python, even if it is not replaced. `choose` therefore returns no
replacements for a model whose layers are too small to gain.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn

from fedscale.core.torch_internals import (
    can_intercept_operators,
    cpu_has_bfloat16,
    intercepting_operators,
    tree_map_only,
)
from fedscale.models.fast import processor, products, winograd
from fedscale.models.fast.convolutions import needs_exact_zeros
from fedscale.models.fast.layouts import layout_of

Replacements = Mapping[str, Callable[..., Any]]
"""For an operator's name, a function that takes its arguments, or declines by returning None."""

MIN_SAVING_PER_LAYER = 2**23
"""The multiplications that a forward pass must save per layer. Intercepting the operators of one
layer in a training step costs about half as much as three times this number."""


class LayerCall(NamedTuple):
    """A call of a layer in a trial pass, and the shape of its output for that many samples."""

    layer: nn.Module
    output_shape: tuple[int, ...]
    samples: int

    def shape_for(self, batch_size: int) -> tuple[int, ...]:
        """Return a shape as large as the output for another batch size."""
        first, *others = self.output_shape or (1,)
        return first * batch_size // self.samples, *others


def choose(calls: Sequence[LayerCall], batch_size: int, *, bfloat16: bool) -> Replacements:
    """Return the replacements that speed up a model with these layers on this CPU."""
    if bfloat16:
        return {} if cpu_has_bfloat16() else _IN_FLOAT32
    if products.prefers_onednn():
        replacements, saving_of = _WITH_ONEDNN, _onednn_saving
    elif processor.has_avx2_only():
        replacements, saving_of = _WITH_WINOGRAD, _winograd_saving
    else:
        return {}
    saving = sum(saving_of(call.layer, call.shape_for(batch_size)) for call in calls)
    return replacements if saving > MIN_SAVING_PER_LAYER * len(calls) else {}


class _ThreadState(threading.local):
    replacements: Replacements = {}  # noqa: RUF012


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

    def call(operator: Any, args: Any, kwargs: dict[str, Any]) -> Any:
        replacement = replacements.get(operator.__name__)
        if replacement and all(_is_ordinary(arg) for arg in args if isinstance(arg, Tensor)):
            result = replacement(operator, *args, **kwargs)
            if result is not None:
                return result
        return operator(*args, **kwargs)

    _this_thread.replacements = replacements
    try:
        with intercepting_operators(call):
            yield
    finally:
        _this_thread.replacements = {}


def _is_ordinary(tensor: Tensor) -> bool:
    is_dense = tensor.layout == torch.strided and not tensor.is_nested
    return is_dense and tensor.is_cpu and type(tensor) in (Tensor, nn.Parameter)


def _are_float32(*tensors: Tensor) -> bool:
    return all(tensor.dtype == torch.float32 for tensor in tensors)


# Winograd's algorithm


def _winograd_saving(layer: nn.Module, output_shape: tuple[int, ...]) -> float:
    """Return the multiplications that a layer saves, on average over its three passes."""
    if type(layer) is not nn.Conv2d or len(output_shape) != 4:
        return 0
    if not _suits_winograd(layer.weight, layer.stride, layer.dilation, layer.groups):
        return 0
    plan = partial(winograd.plan, output_shape, layer.in_channels, torch.channels_last)
    forward_saving = max(0, plan(backward=False).saving)
    backward_saving = max(0, plan(backward=True).saving)
    return (forward_saving + 2 * backward_saving) / 3


def _suits_winograd(
    weight: Tensor, stride: Sequence[int], dilation: Sequence[int], groups: int
) -> bool:
    return weight.shape[2:] == (3, 3) and {*stride, *dilation, groups} == {1}


def _winograd_tile(
    images: Tensor, weight: Tensor, options: Sequence[Any], *, backward: bool
) -> int | None:
    """Return the tile size for a convolution, or None if PyTorch's kernel should compute it."""
    stride, padding, dilation, transposed, _, groups = options
    if transposed or not _suits_winograd(weight, stride, dilation, groups):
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


_WITH_WINOGRAD: Replacements = {
    "convolution.default": _convolution,
    "convolution_backward.default": _convolution_backward,
}


# Products in oneDNN


def _onednn_saving(layer: nn.Module, output_shape: tuple[int, ...]) -> float:
    """Return half of a large linear layer's multiplications, since oneDNN is twice as fast."""
    if not isinstance(layer, nn.Linear):
        return 0
    sides = math.prod(output_shape[:-1]), layer.in_features, layer.out_features
    return math.prod(sides) / 2 if products.is_large(*sides) else 0


def _product(_: object, left: Tensor, right: Tensor) -> Tensor | None:
    """Replace `mm` and `bmm`."""
    if not _are_float32(left, right) or min(left.ndim, right.ndim) < 2 or not left.numel():
        return None
    *_, rows, inner = left.shape
    shapes_match = right.shape[:-1] == (*left.shape[:-2], inner)
    if not (shapes_match and products.is_large(rows, inner, right.shape[-1])):
        return None
    return products.onednn_product(left, right)


def _added_product(
    operator: Any, addend: Tensor, left: Tensor, right: Tensor, beta: float = 1, alpha: float = 1
) -> Tensor | None:
    """Replace `addmm` and `baddbmm`."""
    product = _product(operator, left, right) if beta == alpha == 1 else None
    return None if product is None else product.add_(addend)


def _accumulated_product(
    operator: Any, total: Tensor, left: Tensor, right: Tensor, beta: float = 1, alpha: float = 1
) -> Tensor | None:
    """Replace `addmm_` and `baddbmm_`."""
    product = _product(operator, left, right) if beta == 1 else None
    return None if product is None else total.add_(product, alpha=alpha)


_WITH_ONEDNN: Replacements = {
    "mm.default": _product,
    "bmm.default": _product,
    "addmm.default": _added_product,
    "baddbmm.default": _added_product,
    "addmm_.default": _accumulated_product,
    "baddbmm_.default": _accumulated_product,
}


# bfloat16 without its instructions


def _in_float32(operator: Any, *args: Any, **kwargs: Any) -> Any:
    """Compute in float32 and round the result, as the instructions for bfloat16 do.

    PyTorch's own kernels take 10 to 60 times as long on a processor without those instructions.
    """
    if args[0].dtype != torch.bfloat16:
        return None
    args, kwargs = tree_map_only(Tensor, Tensor.float, (args, kwargs))
    return tree_map_only(Tensor, Tensor.bfloat16, operator(*args, **kwargs))


_IN_FLOAT32: Replacements = {
    f"{name}.default": _in_float32
    for name in ("mm", "bmm", "addmm", "baddbmm", "convolution", "convolution_backward")
}
