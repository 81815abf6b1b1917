"""Applies LoRA to linear and convolutional layers as layer(x) + B(A(x)), without forming B·A."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch.nn.functional as F
from torch import Tensor, nn

_CONVOLUTIONS: dict[Any, Any] = {
    nn.Conv1d.forward: F.conv1d,
    nn.Conv2d.forward: F.conv2d,
    nn.Conv3d.forward: F.conv3d,
}


class Adapter(NamedTuple):
    """One client's LoRA adapter for one layer.

    Attributes:
        a, b: the low-rank factors, with shapes (rank, inputs, …) and (outputs, rank).
        residual: a full-size weight update left by aggregation with `merge.name=products`, or None.
        scale: alpha / rank.
        dropout: the dropout probability for the input of `a`.
    """

    a: Tensor
    b: Tensor
    residual: Tensor | None
    scale: float
    dropout: float

    def merge_into(self, weight: Tensor) -> Tensor:
        """Return a layer's weight with the LoRA update added: W + scale·(b·a + residual)."""
        if self.residual is not None:
            weight = weight + self.scale * self.residual
        return weight + (self.scale * self.b @ self.a.flatten(1)).view(weight.shape)

    def add_output(self, layer: Any, args: Any, kwargs: Any, output: Tensor) -> Tensor:
        """Forward hook that adds the LoRA update, scale·B(A(x)), to a layer's output."""
        x = args[0] if args else kwargs["input"]
        if self.residual is not None:
            output = output + self.scale * _apply(layer, x, self.residual)
        hidden = _apply(layer, F.dropout(x, self.dropout) if self.dropout else x, self.a)
        channels = 1 - self.a.ndim
        update = F.linear(hidden.movedim(channels, -1), self.scale * self.b)
        return output + update.movedim(-1, channels)


def _apply(layer: Any, x: Tensor, weight: Tensor) -> Tensor:
    if convolve := _CONVOLUTIONS.get(type(layer).forward):
        output: Tensor = convolve(x, weight, None, layer.stride, layer.padding, layer.dilation)
        return output
    return F.linear(x, weight)


def supports_factors(layer: Any) -> bool:
    """Return whether a layer is a standard linear layer or an ungrouped convolution."""
    if type(layer).forward in _CONVOLUTIONS:
        return bool(layer.groups == 1 and layer.padding_mode == "zeros")
    return type(layer).forward is nn.Linear.forward


@contextmanager
def attach_adapters(adapters: Mapping[nn.Module, Adapter]) -> Iterator[None]:
    """Return a context in which forward hooks add LoRA updates to the given layers' outputs."""
    hooks = [
        layer.register_forward_hook(adapter.add_output, prepend=True, with_kwargs=True)
        for layer, adapter in adapters.items()
    ]
    try:
        yield
    finally:
        for hook in hooks:
            hook.remove()
