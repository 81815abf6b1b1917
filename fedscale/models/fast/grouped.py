"""Run several clients' convolutional networks on a CPU as one network with grouped convolutions.

The clients' channels are placed side by side in one image, and a convolution with one group per
client applies each client's filters to its own channels.

PyTorch's default vmap rules do this too, but in the channels-first layout, and they pool each
client's images separately. The rules here use the channels-last layout for convolutions and max
pooling. Even layers with few channels per client then fill the CPU's vector registers.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.overrides import TorchFunctionMode

from fedscale.models.fast import onednn
from fedscale.models.fast.layouts import to_layout


class GroupedKernels(TorchFunctionMode):
    """Replaces convolutions and max pooling during a forward pass under vmap."""

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Call the replacement of `func`, if there is one."""
        replacement = _REPLACEMENTS.get(func, func)
        return replacement(*args, **(kwargs or {}))


def _client_axis(tensor: Tensor, source: int | None, destination: int, clients: int) -> Tensor:
    """Move a tensor's client axis from `source` to `destination`.

    If `source` is None, all clients share the tensor, which is expanded along a new client axis.
    """
    if source is None:
        return tensor.expand(clients, *tensor.shape).movedim(0, destination)
    return tensor.movedim(source, destination)


def _side_by_side(images: Tensor) -> Tensor:
    """Turn (batch, clients, C, H, W) into (batch, clients · C, H, W) in channels-last layout."""
    batch, _, _, height, width = images.shape
    # In memory, the order of the axes becomes (batch, H, W, clients, C).
    pixels = images.permute(0, 3, 4, 1, 2).contiguous().view(-1)
    # `contiguous` leaves the stride of an axis of size 1 arbitrary. A view of the flat memory has
    # the strides of the channels-last layout even if there is only one channel.
    return pixels.view(batch, height, width, -1).permute(0, 3, 1, 2)


class _VmapRule(torch.autograd.Function):
    """An operator with its own rule for vmap. Autograd differentiates the operations of that rule.

    `forward` runs only if all clients share all arguments, which then need no gradient.
    Otherwise `vmap` runs. It gets each argument's client axis in `in_dims` (None if the clients
    share it), and returns the result with its client axis.
    """

    @staticmethod
    def setup_context(ctx: object, inputs: object, output: object) -> None:
        """Save nothing."""


class _Convolution(_VmapRule):
    @staticmethod
    def forward(
        x: Tensor, weight: Tensor, bias: Tensor | None, options: dict[str, Any], groups: int
    ) -> Tensor:
        return F.conv2d(x, weight, bias, groups=groups, **options)

    @staticmethod
    def vmap(info: Any, in_dims: Sequence[int | None], *args: Any) -> tuple[Tensor, int]:
        x, weight, bias, options, groups = args
        x_axis, weight_axis, bias_axis = in_dims[:3]
        clients = info.batch_size  # vmap's batch is the clients, not the samples.

        # The weights (clients, C_out, C_in / groups, kH, kW) become one bank of clients · C_out
        # filters, and the biases become one vector of that length.
        weight = _client_axis(weight, weight_axis, destination=0, clients=clients).flatten(0, 1)
        if bias is not None:
            bias = _client_axis(bias, bias_axis, destination=0, clients=clients).flatten()

        clients_share_images = x_axis is None
        if clients_share_images and groups == 1:
            # Every filter reads the same channels, so one copy of the images is enough.
            images = _side_by_side(x[:, None])
            total_groups = 1
        else:
            images = _side_by_side(_client_axis(x, x_axis, destination=1, clients=clients))
            total_groups = groups * clients
        # oneDNN's channels-last kernel is faulty for some strided 1 × 1 convolutions.
        if onednn.needs_channels_first(weight, options["stride"]):
            images = to_layout(images, torch.contiguous_format)
        outputs = F.conv2d(images, weight, bias, groups=total_groups, **options)
        outputs = outputs.to(x.dtype)  # Under vmap, BatchNorm rejects the bfloat16 of autocast.
        # The result is (batch, clients, C_out, H, W), so its client axis is 1.
        return outputs.unflatten(1, (clients, -1)), 1


class _MaxPooling(_VmapRule):
    @staticmethod
    def forward(x: Tensor, pool: Callable[[Tensor], Tensor]) -> Tensor:
        return pool(x)

    @staticmethod
    def vmap(info: Any, in_dims: Sequence[int | None], *args: Any) -> tuple[Tensor, int]:
        x, pool = args
        # Pooling treats each channel separately, so the clients need no groups.
        pooled = pool(_side_by_side(x.movedim(in_dims[0], 1)))
        # The result is (batch, clients, C, H, W), so its client axis is 1.
        return pooled.unflatten(1, (info.batch_size, -1)), 1


def _conv2d(
    input: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: int | Sequence[int] = 1,
    padding: int | Sequence[int] | str = 0,
    dilation: int | Sequence[int] = 1,
    groups: int = 1,
) -> Tensor:
    options = {"stride": stride, "padding": padding, "dilation": dilation}
    return _Convolution.apply(input, weight, bias, options, groups)  # type: ignore[no-untyped-call, unused-ignore]


def _max_pool2d(input: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    def pool(images: Tensor) -> Tensor:
        return F.max_pool2d(images, *args, **kwargs)

    if input.ndim != 4:  # `_MaxPooling` needs a batch of images, (batch, C, H, W).
        return pool(input)
    return _MaxPooling.apply(input, pool)  # type: ignore[no-untyped-call, unused-ignore]


def _group_norm(input: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    """Call `F.group_norm`, which PyTorch 2.9's vmap cannot apply to channels-last activations."""
    try:
        return F.group_norm(input, *args, **kwargs)
    except RuntimeError:  # An error with another cause is raised again.
        return F.group_norm(input.contiguous(), *args, **kwargs)


def _view(input: Tensor, *shape: Any) -> Tensor:
    """Replace `view` by `reshape`, because `view` cannot flatten channels-last activations."""
    return input.reshape(*shape)


_REPLACEMENTS: dict[Any, Callable[..., Any]] = {
    F.conv2d: _conv2d,
    F.group_norm: _group_norm,
    F.max_pool2d: _max_pool2d,
    Tensor.view: _view,
}
