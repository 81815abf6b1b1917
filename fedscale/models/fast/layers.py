"""Give the layers of an ordinary module the faster methods of `convolutions`.

Each result has the memory layout that PyTorch would give it, so this suits any model. Only the
layers that gain are changed, whereas a `TorchFunctionMode` would slow down every operator.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from fedscale.models.fast import convolutions, onednn
from fedscale.models.fast.layouts import layout_of, to_layout


def accelerate(module: nn.Module) -> None:
    """Replace the forward passes of a module's convolutions and max pooling layers."""
    for layer in module.modules():
        if type(layer) in _FORWARDS and "forward" not in vars(layer):
            # Unlike a closure, a `partial` refers to the new layer after a deep copy.
            layer.forward = partial(_FORWARDS[type(layer)], layer)


def has_own_forward(layer: nn.Module) -> bool:
    """Return whether anything but `accelerate` has replaced the `forward` of this object."""
    forward = vars(layer).get("forward")
    return forward is not None and getattr(forward, "func", None) not in _FORWARDS.values()


def _convolve(layer: nn.Conv2d, input: Tensor) -> Tensor:
    if layer.padding_mode != "zeros" or not isinstance(input, Tensor):
        return nn.Conv2d.forward(layer, input)
    weight = layer.weight
    options = convolutions.Options(layer.stride, layer.padding, layer.dilation, layer.groups)
    result = convolutions.conv2d(input, weight, layer.bias, options)
    if result is None and _has_slow_weight_gradient(layer, input):
        result = F.conv2d(to_layout(input, torch.channels_last), weight, layer.bias, *options)
    if result is None:
        return F.conv2d(input, weight, layer.bias, *options)
    return to_layout(result, layout_of(input, weight))


def _has_slow_weight_gradient(layer: nn.Conv2d, images: Tensor) -> bool:
    """With one input channel, oneDNN has a fast kernel only for the channels-last layout."""
    if layer.in_channels != 1 or not torch.is_grad_enabled():
        return False
    is_ordinary = convolutions.is_ordinary(images) and convolutions.is_ordinary(layer.weight)
    return is_ordinary and not onednn.needs_channels_first(layer.weight, layer.stride)


def _pool(layer: nn.MaxPool2d, input: Tensor) -> Tensor:
    options = layer.kernel_size, layer.stride, layer.padding, layer.dilation, layer.ceil_mode
    result = None if layer.return_indices else convolutions.max_pool2d(input, *options)
    if result is None:
        output: Tensor = nn.MaxPool2d.forward(layer, input)
        return output
    return to_layout(result, layout_of(input))


_FORWARDS: dict[type[nn.Module], Callable[..., Tensor]] = {
    nn.Conv2d: _convolve,
    nn.MaxPool2d: _pool,
}
