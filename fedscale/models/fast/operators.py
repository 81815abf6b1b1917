"""Replace the CPU kernels of matrix products and convolutions with faster ones, for any model.

The replacement happens below autograd, and keeps each result's dtype and memory layout. It thus
also covers backward passes, and a model or a training loop notices only other rounding errors.
There are three sets of replacements, each for one kind of processor:

- With AVX2, convolutions with 3 × 3 kernels use Winograd's algorithm.
- Where MKL is slow, they do too, all float32 products go to oneDNN, and attention runs in blocks.
- Without bfloat16 instructions, float32 kernels compute the results of bfloat16 operators.

Every operator then passes through Python, even if it is not replaced. `choose` therefore returns no
replacements for a model whose layers are too small to gain. A model that gains only from oneDNN's
products avoids that cost, because PyTorch's flag for them can stay set for a whole block.
"""

from __future__ import annotations

import math
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass, field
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
from fedscale.models.fast import attention, fourier, processor, products, winograd
from fedscale.models.fast.layouts import layout_of

KernelTable = Mapping[str, Callable[..., Any]]
"""For an operator's name, a function that takes its arguments, or declines by returning None."""

MIN_SAVING_PER_LAYER = 2**23
"""The multiplications that a forward pass must save per layer, on average. On an AMD Zen 3,
intercepting the operators of a training step costs about half of this saving."""
INTERCEPTION_FACTOR = 2
"""How much more it must save to intercept operators where oneDNN multiplies, and is faster."""
_UNFUSED_RECURRENT = nn.GRU, nn.RNN
"""The layers that call PyTorch's operators at each time step. An LSTM is one operator of oneDNN."""


@dataclass(frozen=True)
class Replacements:
    """The kernels that replace operators, and whether oneDNN computes the float32 products."""

    kernels: KernelTable = field(default_factory=dict)
    onednn: bool = False

    def __bool__(self) -> bool:
        """Return whether anything is replaced."""
        return bool(self.kernels) or self.onednn


NONE = Replacements()


class LayerCall(NamedTuple):
    """A call of a layer in a trial pass, and the shape of its output for that many samples."""

    layer: nn.Module
    output_shape: tuple[int, ...]
    samples: int

    def shape_for(self, batch_size: int) -> tuple[int, ...]:
        """Return a shape as large as the output for another batch size."""
        first, *others = self.output_shape or (1,)
        return first * batch_size // self.samples, *others

    @property
    def steps(self) -> int:
        """The number of ordinary layers that run as many operators as this call."""
        if not isinstance(self.layer, _UNFUSED_RECURRENT):
            return 1
        length = self.output_shape[-2 if self.layer.batch_first else 0]
        return length * len(self.layer.all_weights)


def choose(
    calls: Sequence[LayerCall],
    batch_size: int,
    *,
    bfloat16: bool,
    has_attention: bool = False,
    in_hook: bool = False,
) -> Replacements:
    """Return the replacements that speed up a model with these layers on this CPU.

    With `in_hook`, they are for a user's training loop, which must not see a changed global flag.
    """
    if bfloat16 and not cpu_has_bfloat16():
        return _IN_FLOAT32
    if bfloat16:
        return _WITH_ONEDNN if has_attention and products.can_use_onednn() else NONE

    def saving(saving_of: Callable[[nn.Module, tuple[int, ...]], float]) -> float:
        return sum(saving_of(call.layer, call.shape_for(batch_size)) for call in calls)

    threshold = MIN_SAVING_PER_LAYER * sum(call.steps for call in calls)
    if not products.can_use_onednn():
        gains = processor.has_avx2_only() and saving(_winograd_saving) > threshold
        return _WITH_WINOGRAD if gains else NONE
    product_saving = saving(_product_saving) + saving(_fourier_saving)
    # The flag alone would slow down PyTorch's fused attention.
    must_intercept = has_attention or in_hook
    intercepted_saving = saving(_winograd_saving) + (product_saving if must_intercept else 0)
    if intercepted_saving > INTERCEPTION_FACTOR * threshold:
        return _WITH_ONEDNN
    return _ONLY_ONEDNN if product_saving > threshold and not must_intercept else NONE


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


_WITH_WINOGRAD = Replacements(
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


def _product_saving(layer: nn.Module, output_shape: tuple[int, ...]) -> float:
    """Return a layer's multiplications in large products, which would take twice as long in MKL."""
    if not isinstance(layer, (nn.Linear, *_UNFUSED_RECURRENT)):
        return 0
    rows = math.prod(output_shape[:-1])
    shapes = [(rows, *weight.shape) for weight in layer.parameters() if weight.ndim == 2]
    return sum(math.prod(sides) for sides in shapes if products.is_large(*sides))


def _fourier_saving(layer: nn.Module, output_shape: tuple[int, ...]) -> float:
    """Return what a convolution saves in the Fourier domain, which needs fast products."""
    if type(layer) is not nn.Conv2d or len(output_shape) != 4 or isinstance(layer.padding, str):
        return 0
    if {*layer.stride, *layer.dilation, layer.groups} != {1}:
        return 0
    batch, _, *output_size = output_shape
    axes = zip(output_size, layer.kernel_size, layer.padding, strict=True)
    image_size = [size + kernel - 1 - 2 * padding for size, kernel, padding in axes]
    image_shape = torch.Size([layer.in_channels, *image_size])
    if batch < fourier.min_batch(image_shape, layer.weight.shape, layer.padding):
        return 0
    direct = batch * math.prod(output_size) * layer.weight.numel()
    return direct / 3


_ONLY_ONEDNN = Replacements(onednn=True)
_WITH_ONEDNN = Replacements({**_WITH_WINOGRAD.kernels, **_ATTENTION}, onednn=True)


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
_IN_FLOAT32 = Replacements(
    {**{f"{name}.default": _in_float32 for name in _SLOW_IN_BFLOAT16}, **_ATTENTION}
)
