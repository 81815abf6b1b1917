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

from fedscale.core.torch_internals import unwrap_vmap, wrap_vmap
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


def _client_axis(tensor: Tensor, destination: int, clients: int) -> Tensor:
    """Return the tensors of all clients, along the axis `destination`."""
    tensor, source = unwrap_vmap(tensor)
    if source is None:  # All clients share the tensor.
        return tensor.expand(clients, *tensor.shape).movedim(0, destination)
    return tensor.movedim(source, destination)


def _vmap_size(*tensors: Tensor | None) -> int:
    """Return the size of vmap's axis, or 0 if all clients share these tensors."""
    unwrapped = (unwrap_vmap(tensor) for tensor in tensors if tensor is not None)
    return next((values.shape[axis] for values, axis in unwrapped if axis is not None), 0)


def _side_by_side(images: Tensor) -> Tensor:
    """Turn (batch, clients, C, H, W) into (batch, clients · C, H, W) in channels-last layout."""
    batch, _, _, height, width = images.shape
    # In memory, the order of the axes becomes (batch, H, W, clients, C).
    pixels = images.permute(0, 3, 4, 1, 2).contiguous().view(-1)
    # `contiguous` leaves the stride of an axis of size 1 arbitrary. A view of the flat memory has
    # the strides of the channels-last layout even if there is only one channel.
    return pixels.view(batch, height, width, -1).permute(0, 3, 1, 2)


def _conv2d(
    input: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: int | Sequence[int] = 1,
    padding: int | Sequence[int] | str = 0,
    dilation: int | Sequence[int] = 1,
    groups: int = 1,
) -> Tensor:
    options: dict[str, Any] = {"stride": stride, "padding": padding, "dilation": dilation}
    clients = _vmap_size(weight, input, bias)
    if not clients:
        return F.conv2d(input, weight, bias, groups=groups, **options)

    # The weights (clients, C_out, C_in / groups, kH, kW) become one bank of clients · C_out
    # filters, and the biases become one vector of that length.
    weight = _client_axis(weight, destination=0, clients=clients).flatten(0, 1)
    if bias is not None:
        bias = _client_axis(bias, destination=0, clients=clients).flatten()

    clients_share_images = not _vmap_size(input)
    if clients_share_images and groups == 1:
        # Every filter reads the same channels, so one copy of the images is enough.
        images = _side_by_side(input[:, None])
        total_groups = 1
    else:
        images = _side_by_side(_client_axis(input, destination=1, clients=clients))
        total_groups = groups * clients
    # oneDNN's channels-last kernel is faulty for some strided 1 × 1 convolutions.
    if onednn.needs_channels_first(weight, stride):
        images = to_layout(images, torch.contiguous_format)
    outputs = F.conv2d(images, weight, bias, groups=total_groups, **options)
    outputs = outputs.to(input.dtype)  # Under vmap, BatchNorm rejects the bfloat16 of autocast.
    return wrap_vmap(outputs.unflatten(1, (clients, -1)), axis=1)


def _max_pool2d(input: Tensor, *args: Any, **kwargs: Any) -> Tensor:
    clients = _vmap_size(input)
    if not clients or input.ndim != 4:  # The rule needs a batch of images, (batch, C, H, W).
        return F.max_pool2d(input, *args, **kwargs)
    # Pooling treats each channel separately, so the clients need no groups.
    images = _side_by_side(_client_axis(input, destination=1, clients=clients))
    pooled = F.max_pool2d(images, *args, **kwargs)
    return wrap_vmap(pooled.unflatten(1, (clients, -1)), axis=1)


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
