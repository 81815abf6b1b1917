"""Give the layers of an ordinary module the faster methods of `convolutions`.

Each result has the memory layout that PyTorch would give it, so this suits any model. Only the
layers that gain are changed, whereas a `TorchFunctionMode` would slow down every operator.
"""

from __future__ import annotations

from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from fedscale.core.torch_internals import (
    default_convolution,
    may_observe_operators,
    replace_convolution,
)
from fedscale.models.fast import convolutions, onednn
from fedscale.models.fast.layouts import layout_of, to_layout


def accelerate(module: nn.Module) -> None:
    """Replace the operators of a module's convolutions and max pooling layers."""
    for layer in module.modules():
        # Unlike a closure, a `partial` refers to the new layer after a deep copy.
        if type(layer) is nn.Conv2d:
            replace_convolution(layer, partial(_convolve, layer))
        elif type(layer) is nn.MaxPool2d and not has_own_forward(layer):
            vars(layer)["forward"] = partial(_pool, layer)


def _is_recorded() -> bool:
    """Return whether a compiler or a counter of operations must see PyTorch's own operators."""
    return torch.compiler.is_compiling() or torch.jit.is_tracing() or may_observe_operators()


def has_own_forward(layer: nn.Module) -> bool:
    """Return whether anything but `accelerate` has replaced the `forward` of this object."""
    forward = vars(layer).get("forward")
    return forward is not None and getattr(forward, "func", None) is not _pool


def _convolve(layer: nn.Conv2d, images: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    result = None
    if layer.padding_mode == "zeros" and isinstance(images, Tensor) and not _is_recorded():
        options = convolutions.Options(layer.stride, layer.padding, layer.dilation, layer.groups)
        result = convolutions.conv2d(images, weight, bias, options)
        if result is None and _has_slow_weight_gradient(layer, images, weight):
            result = F.conv2d(to_layout(images, torch.channels_last), weight, bias, *options)
    if result is None:
        return default_convolution(layer, images, weight, bias)
    return to_layout(result, layout_of(images, weight))


def _has_slow_weight_gradient(layer: nn.Conv2d, images: Tensor, weight: Tensor) -> bool:
    """With one input channel, oneDNN has a fast kernel only for the channels-last layout."""
    if layer.in_channels != 1 or not torch.is_grad_enabled():
        return False
    is_ordinary = convolutions.is_ordinary(images) and convolutions.is_ordinary(weight)
    return is_ordinary and not onednn.needs_channels_first(weight, layer.stride)


def _pool(layer: nn.MaxPool2d, input: Tensor) -> Tensor:
    options = layer.kernel_size, layer.stride, layer.padding, layer.dilation, layer.ceil_mode
    is_replaced = not (layer.return_indices or _is_recorded())
    result = convolutions.max_pool2d(input, *options) if is_replaced else None
    if result is None:
        output: Tensor = nn.MaxPool2d.forward(layer, input)
        return output
    return to_layout(result, layout_of(input))
