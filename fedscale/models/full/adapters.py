"""Applies LoRA to linear, convolutional and embedding layers without forming the product B·A."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

_CONVOLUTIONS: dict[object, Callable[..., Tensor]] = {
    nn.Conv1d.forward: F.conv1d,
    nn.Conv2d.forward: F.conv2d,
    nn.Conv3d.forward: F.conv3d,
}
"""The functional form of each convolutional layer, by the `forward` method of the layer's class.

Looking up `type(layer).forward` also finds subclasses, except those that override `forward`.
"""


class Adapter(NamedTuple):
    """One client's LoRA adapter for one layer.

    Attributes:
        a, b: the low-rank factors A and B. For a weight of shape (outputs, inputs, *kernel), their
            shapes are (rank, inputs, *kernel) and (outputs, rank). Only convolutions have a kernel.
        residual: a further update with the shape of the weight, or None. It arises when the server
            averages the clients' products B·A instead of their factors (`merge.name=products`).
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
        update = self.scale * self.b @ self.a.flatten(1)
        return weight + update.view(weight.shape)

    def add_output(
        self, layer: Any, args: tuple[Tensor, ...], kwargs: Mapping[str, Tensor], output: Tensor
    ) -> Tensor:
        """Forward hook that adds the LoRA update, scale·B(A(x)), to a layer's output."""
        x = args[0] if args else kwargs["input"]
        if self.residual is not None:
            output = output + self.scale * _apply(layer, x, self.residual)
        b = self.scale * self.b

        if isinstance(layer, nn.Embedding):
            # An embedding's weight is (vocabulary, width), so B is (vocabulary, rank) and A is
            # (rank, width). Looking up the tokens in B and multiplying by A gives their rows of
            # B·A. A layer with an `embed_scale` multiplies its embeddings by that number.
            update = _apply(layer, x, b) @ self.a * getattr(layer, "embed_scale", 1.0)
            return output + update

        if self.dropout:  # The token IDs of an embedding get no dropout, as in PEFT.
            x = F.dropout(x, self.dropout)
        spatial_dims = self.a.ndim - 2  # 0 for a linear layer, 2 for `nn.Conv2d`
        is_grouped_convolution = spatial_dims > 0 and layer.groups > 1
        if is_grouped_convolution:
            # All groups share A, so it is repeated once per group. For `nn.Conv2d`, `hidden` is
            # (batch, groups · rank, height, width).
            hidden = _apply(layer, x, torch.cat([self.a] * layer.groups))
            # B becomes the kernel (outputs, rank, 1, 1) of a grouped 1 × 1 convolution, in which
            # each output channel reads the `rank` hidden channels of its own group.
            pointwise = b.view(*b.shape, *[1] * spatial_dims)
            convolve = _CONVOLUTIONS[type(layer).forward]
            return torch.add(output, convolve(hidden, pointwise, groups=layer.groups))

        # B is applied with `F.linear`, which needs the channels on the last axis. For `nn.Conv2d`,
        # `hidden` is (batch, height, width, rank). For a linear layer, no axis moves.
        channel_axis = -1 - spatial_dims
        hidden = _apply(layer, x, self.a).movedim(channel_axis, -1)
        update = F.linear(hidden, b)
        return output + update.movedim(-1, channel_axis)


def _apply(layer: Any, x: Tensor, weight: Tensor) -> Tensor:
    """Run a layer with another weight, and without its bias."""
    if isinstance(layer, nn.Embedding):
        return F.embedding(x, weight, layer.padding_idx)
    if convolve := _CONVOLUTIONS.get(type(layer).forward):
        return convolve(x, weight, None, layer.stride, layer.padding, layer.dilation, layer.groups)
    return F.linear(x, weight)


def supports_factors(layer: Any) -> bool:
    """Return whether LoRA's A and B can be applied to a layer's input one after the other."""
    if type(layer).forward in _CONVOLUTIONS:
        return bool(layer.padding_mode == "zeros")
    if type(layer).forward is nn.Embedding.forward:
        return layer.max_norm is None and not layer.scale_grad_by_freq
    return type(layer).forward is nn.Linear.forward


def has_narrow_groups(layer: Any, rank: int) -> bool:
    """Return whether a grouped convolution has fewer output channels per group than `rank`.

    Depthwise convolutions are the usual case. LoRA's intermediate result A(x) is then larger than
    the layer's output, so adding B·A to the small weight needs less time and memory.
    """
    grouped = type(layer).forward in _CONVOLUTIONS and layer.groups > 1
    return bool(grouped and layer.out_channels < rank * layer.groups)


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
