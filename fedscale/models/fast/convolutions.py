"""Convolve and pool on a CPU with methods that are faster than PyTorch's for some shapes.

The methods consist of ordinary differentiable operators. oneDNN is the library behind PyTorch's own
convolutions, and is slow in four cases, each of which has a method here:

- A large kernel needs far fewer operations in the Fourier domain.
- With many weights and few pixels, oneDNN spends most of its time reordering the weights. The
  convolution then runs as a linear layer that is applied to every patch of the images.
- If a depthwise kernel is larger than the image, oneDNN loops over the channels.
- In bfloat16, it has a fast weight gradient only for depthwise kernels of 3 × 3 without a stride.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from functools import lru_cache
from typing import Any, Literal, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor, nn

from fedscale.models.fast import fourier, onednn, operators, processor
from fedscale.models.fast.layouts import layout_of, to_layout, with_gradient_in

MAX_POSITIONS_PER_CHANNEL = 0.5
"""A convolution runs as a matrix product if the batch has few output positions.

The limit on batch size × output height × output width is this number times the output channels.
"""

Linear = Callable[[Tensor, Tensor, Tensor | None], Tensor]
"""Applies a convolution's weight and bias to rows of patches."""


class Options(NamedTuple):
    """The last four arguments of `F.conv2d`. `nn.Conv2d` passes pairs (height, width)."""

    stride: Any
    padding: Any
    dilation: Any
    groups: int


def _linear(patches: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
    return F.linear(patches, weight.flatten(1), bias)


def conv2d(
    x: Tensor, weight: Tensor, bias: Tensor | None, options: Options, linear: Linear = _linear
) -> Tensor | None:
    """Return `F.conv2d` in any memory layout, or None if PyTorch's own kernel suits the shapes."""
    if not all(type(option) is tuple and len(option) == 2 for option in options[:3]):
        return None
    is_float32 = x.dtype == weight.dtype == torch.float32 and not torch.is_autocast_enabled("cpu")
    has_fast_products = not processor.has_slow_mkl() or operators.active().onednn
    may_transform = is_float32 and has_fast_products
    trains_in_bfloat16 = torch.is_grad_enabled() and _autocasts_to_bfloat16(weight)
    method = _choose_method(x.shape, weight.shape, options, may_transform, trains_in_bfloat16)
    # The code that counts FLOPs turns oneDNN (`mkldnn`) off. It needs the ordinary convolution.
    if method is None or not torch.backends.mkldnn.enabled:
        return None
    if not (is_ordinary(x) and is_ordinary(weight) and weight.is_contiguous()):
        return None
    if onednn.needs_channels_first(weight, options.stride):
        return None  # A trial pass on a few samples must notice this layer.
    x = _with_ordinary_gradient(x)
    if method == "depthwise":
        return _depthwise_on_small_maps(x, weight, bias, options)
    if method == "depthwise in float32":
        return _depthwise_in_float32(x, weight, bias, options)
    if method == "fourier":
        if operators.needs_exact_zeros(bias):
            return None
        return fourier.conv2d(x, _with_ordinary_gradient(weight), bias, options.padding)
    height, width = _output_size(x.shape, weight.shape, options)
    rows = linear(_patches(x, weight.shape[2:], options), weight, bias)
    return rows.view(len(x), height, width, -1).permute(0, 3, 1, 2)


def method_of(layer: nn.Conv2d, output_shape: Sequence[int]) -> str | None:
    """Return the method that `conv2d` has for a layer in float32, if products are fast."""
    if isinstance(layer.padding, str):
        return None
    options = Options(layer.stride, layer.padding, layer.dilation, layer.groups)
    axes = zip(output_shape[2:], layer.kernel_size, *options[:3], strict=True)
    image_size = [
        (size - 1) * stride + dilation * (kernel - 1) + 1 - 2 * padding
        for size, kernel, stride, padding, dilation in axes
    ]
    images = torch.Size([output_shape[0], layer.in_channels, *image_size])
    return _choose_method(
        images, layer.weight.shape, options, may_transform=True, trains_in_bfloat16=False
    )


def max_pool2d(x: Tensor, *args: Any, **kwargs: Any) -> Tensor | None:
    """Return `F.max_pool2d` in any memory layout, or None if `x` is not a batch of images."""
    if not is_ordinary(x):
        return None
    if not x.requires_grad and _halves_images(x, *args, **kwargs):
        # PyTorch's kernel would also find the indices, which only the backward pass needs.
        # Instead, take the maximum of each pair of rows, and then of each pair of columns.
        rows = torch.maximum(x[:, :, 0::2], x[:, :, 1::2])
        return torch.maximum(rows[..., 0::2], rows[..., 1::2])
    # PyTorch's kernel is vectorized only for the channels-last layout.
    pooled = F.max_pool2d(to_layout(x, torch.channels_last), *args, **kwargs)
    return with_gradient_in(pooled, torch.channels_last)


def is_ordinary(tensor: Tensor) -> bool:
    """Return whether a tensor is a dense batch of images or filters on the CPU."""
    is_dense = type(tensor) in (Tensor, nn.Parameter) and tensor.layout == torch.strided
    if not (is_dense and tensor.is_cpu and tensor.ndim == 4 and tensor.numel()):
        return False
    # Within the transforms of `torch.func`, a tensor has no memory layout.
    return torch.func.debug_unwrap(tensor, recurse=False) is tensor


def _autocasts_to_bfloat16(weight: Tensor) -> bool:
    is_cast = weight.dtype == torch.float32 and torch.is_autocast_enabled("cpu")
    return is_cast and torch.get_autocast_dtype("cpu") == torch.bfloat16


def _with_ordinary_gradient(tensor: Tensor) -> Tensor:
    """Return a view whose gradient has the tensor's layout, as that of `F.conv2d` would."""
    return with_gradient_in(tensor.view_as(tensor), layout_of(tensor))


@lru_cache(maxsize=1024)
def _choose_method(
    images: torch.Size,
    weight: torch.Size,
    options: Options,
    may_transform: bool,
    trains_in_bfloat16: bool,
) -> Literal["fourier", "patches", "depthwise", "depthwise in float32"] | None:
    """Return the method for these shapes, or None if PyTorch should compute or reject them."""
    if len(images) != 4 or len(weight) != 4:
        return None
    batch_size, channels, *image_size = images
    out_channels, channels_per_group, *kernel_size = weight
    height, width = _output_size(images, weight, options)
    if channels != channels_per_group * options.groups or min(height, width) < 1:
        return None
    if options.groups > 1:
        is_depthwise = channels_per_group == 1 and options.dilation == (1, 1)
        is_simple = max(kernel_size) <= 3 and options.stride == (1, 1)
        if is_depthwise and trains_in_bfloat16 and not is_simple:
            return "depthwise in float32"
        exceeds_image = any(map(operator.gt, kernel_size, image_size))
        return "depthwise" if is_depthwise and exceeds_image else None
    can_transform = may_transform and options.stride == options.dilation == (1, 1)
    if can_transform and batch_size >= fourier.min_batch(images[1:], weight, options.padding):
        return "fourier"
    has_few_positions = batch_size * height * width <= MAX_POSITIONS_PER_CHANNEL * out_channels
    return "patches" if has_few_positions else None


def _output_size(images: torch.Size, weight: torch.Size, options: Options) -> list[int]:
    """Return the height and the width of a convolution's output."""
    axes = zip(images[2:], weight[2:], *options[:3], strict=True)
    return [
        (size + 2 * padding - dilation * (kernel - 1) - 1) // stride + 1
        for size, kernel, stride, padding, dilation in axes
    ]


def _patches(x: Tensor, kernel_size: torch.Size, options: Options) -> Tensor:
    """Return the inputs of each output pixel, as (batch · pixels, channels · kernel area)."""
    if {*kernel_size, *options.stride} == {1} and options.padding == (0, 0):
        return x.permute(0, 2, 3, 1).flatten(0, 2)
    columns = F.unfold(x, kernel_size, options.dilation, options.padding, options.stride)
    return columns.mT.flatten(0, 1)


def _depthwise_on_small_maps(
    x: Tensor, weight: Tensor, bias: Tensor | None, options: Options
) -> Tensor:
    """Pad the images beforehand, and leave out the kernel's border that sees only padding."""
    margins = []
    for axis, padding in enumerate(options.padding, start=2):
        kernel = weight.shape[axis]
        # PyTorch would not give a kernel of 1 × 1 to oneDNN, so one pixel counts as two.
        unused = max(0, padding + 1 - max(2, x.shape[axis])) if 2 * padding < kernel else 0
        weight = weight.narrow(axis, unused, kernel - 2 * unused)
        margins.append(padding - unused)
    vertical, horizontal = margins
    padded = F.pad(to_layout(x, torch.channels_last), (horizontal, horizontal, vertical, vertical))
    return F.conv2d(padded, weight, bias, options.stride, groups=options.groups)


def _depthwise_in_float32(
    x: Tensor, weight: Tensor, bias: Tensor | None, options: Options
) -> Tensor:
    """Leave autocast for the convolution, and round its result as autocast would."""
    with torch.autocast("cpu", enabled=False):
        x = to_layout(x.float(), torch.channels_last)
        result = conv2d(x, weight, bias, options)
        if result is None:
            result = F.conv2d(x, weight, bias, *options)
    return result.bfloat16()


def _halves_images(
    images: Tensor,
    kernel_size: int | Sequence[int],
    stride: int | Sequence[int] | None = None,
    padding: int | Sequence[int] = 0,
    dilation: int | Sequence[int] = 1,
    ceil_mode: bool = False,
    return_indices: bool = False,
) -> bool:
    """Return whether `max_pool2d` with these arguments divides the images into 2 × 2 tiles."""
    tiles = kernel_size in (2, (2, 2)) and stride in (None, 2, (2, 2))
    even = images.shape[2] % 2 == 0 and images.shape[3] % 2 == 0
    return tiles and even and padding == 0 and dilation == 1
