"""Faster CPU versions of the linear, convolution and pooling operators, for small mini-batches.

The gradient of a linear layer's weight is the product of two thin matrices: the gradient of its
output and its input. With a small batch, writing that product to memory takes longer than computing
it. The operators here therefore keep the two factors, and the caller multiplies them directly into
their destination.

Within a `with Kernels(...)` block, the operators in `_REPLACEMENTS` go to methods of `Kernels`. A
method returns None if it does not apply, and PyTorch's own operator then runs. oneDNN is the
library behind PyTorch's convolutions on a CPU.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.graph import GradientEdge, get_gradient_edge
from torch.overrides import TorchFunctionMode

from fedscale.models.fast import fourier, onednn

MAX_POSITIONS_PER_CHANNEL = 2
"""A convolution runs as a matrix product if the batch has few output positions.

The limit on batch size × output height × output width is this number times the output channels.
"""
FEW_CHANNELS = 4
"""A convolution of up to this many input channels is faster in the channels-last layout."""
VECTOR_CHANNELS = 8
"""The number of channels that fill a vector register.

If a convolution has fewer output channels, the channels-last layout speeds up only its backward
pass.
"""


class Factors(NamedTuple):
    """The record of one use of a weight, from which the caller computes the weight's gradient.

    For a layer y = x · Wᵀ, the gradient of W is (gradient of y)ᵀ · x.

    Attributes:
        name: the name of the weight W.
        inputs: x, of shape (clients, rows, in_features).
        outputs: the place of y in autograd's graph. `torch.autograd.grad` accepts it in place of y,
            whose shape is (clients, rows, out_features).
    """

    name: str
    inputs: Tensor
    outputs: GradientEdge


class Kernels(TorchFunctionMode):
    """Replaces operators during a forward pass, and collects the factors of the weights' gradients.

    A linear layer's weight may have a leading client axis, to train several clients in one pass.
    The batch then holds the first client's samples, then equally many of the second, and so on.

    If the model also uses a weight in an operator that is not replaced, autograd computes that part
    of its gradient as usual.
    """

    def __init__(self, weights: Mapping[str, Tensor], channels_last: bool) -> None:
        """Watch for the trainable `weights`; other tensors keep PyTorch's operators.

        With `channels_last`, a convolution with few input channels or with a large kernel switches
        the activations to the channels-last layout. The next max pooling layer switches them back.
        """
        super().__init__()
        self.channels_last = channels_last
        self.names = {id(value): name for name, value in weights.items()}
        """The names of the trainable weights, by their `id`."""
        self.factors: list[Factors] = []

    def __torch_function__(
        self, func: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        """Call the replacement of `func` if there is one and it accepts the arguments."""
        kwargs = kwargs or {}
        if replacement := _REPLACEMENTS.get(func):
            result = replacement(self, *args, **kwargs)
            if result is not None:  # A replacement declines by returning None.
                return result
        return func(*args, **kwargs)

    def _product(self, x: Tensor, weight: Tensor, bias: Tensor | None, clients: int) -> Tensor:
        """Return x · weightᵀ + bias as (clients, rows, out_features), and record the factors.

        `x` has the shape (..., in_features). Its leading axes are flattened into rows, which are
        divided equally among the clients.
        """
        in_features = x.shape[-1]
        # Detaching the weight keeps autograd from computing the gradient that the factors replace.
        # `matrix` has the shape (clients, in_features, out_features).
        matrix = weight.detach().view(clients, -1, in_features).mT
        x = x.reshape(clients, -1, in_features)
        # The result's gradient is one of the factors, so the result must be in autograd's graph.
        # Without a trainable bias, a zero that requires a gradient ensures this.
        if bias is None or not bias.requires_grad:
            zero = x.new_zeros(clients, matrix.shape[-1], requires_grad=True)
            bias = zero if bias is None else zero + bias
        result = torch.baddbmm(bias.view(clients, 1, -1), x, matrix)
        if torch.is_grad_enabled():
            name = self.names[id(weight)]
            self.factors.append(Factors(name, x.detach(), get_gradient_edge(result)))
        return result

    def _linear(self, input: Tensor, weight: Tensor, bias: Tensor | None = None) -> Tensor | None:
        """Apply a trainable linear layer, whose weight may have a leading client axis."""
        if id(weight) not in self.names or weight.ndim < 2 or not input.numel():
            return None
        if input.shape[-1] != weight.shape[-1]:
            return None  # PyTorch reports the error.
        clients = len(weight) if weight.ndim == 3 else 1
        result = self._product(input, weight, bias, clients)
        return result.view(*input.shape[:-1], -1)

    def _conv2d(
        self,
        input: Tensor,
        weight: Tensor,
        bias: Tensor | None = None,
        stride: Any = 1,
        padding: Any = 0,
        dilation: Any = 1,
        groups: int = 1,
    ) -> Tensor | None:
        """Convolve with the first of four methods that suits the layer, or return None."""
        # 1. oneDNN's channels-last kernel for strided 1 × 1 convolutions with few input channels
        # corrupts memory, so such a layer gets its input in the channels-first layout.
        if self.channels_last and onednn.needs_channels_first(weight, stride):
            images = onednn.to_channels_first(input)
            return F.conv2d(images, weight, bias, stride, padding, dilation, groups)

        # 2. A layer with few input channels, usually the first, switches to channels-last.
        if self.channels_last and input.ndim == 4 and input.shape[1] <= FEW_CHANNELS:
            out_channels = len(weight)
            if out_channels < VECTOR_CHANNELS and not torch.is_grad_enabled():
                return None  # With so few output channels, only a backward pass would gain.
            images = to_channels_last(input)
            return F.conv2d(images, weight, bias, stride, padding, dilation, groups)

        # Methods 3 and 4 need an ungrouped convolution of a batch and, in training, a trainable
        # weight. They also need each option as a pair (height, width), as `nn.Conv2d` passes it.
        if torch.is_grad_enabled() and id(weight) not in self.names:
            return None
        if groups != 1 or input.ndim != 4 or not weight.is_contiguous():
            return None
        options = stride, padding, dilation
        if not all(isinstance(option, tuple) and len(option) == 2 for option in options):
            return None

        # 3. A large kernel may be faster in the Fourier domain.
        if stride == dilation == (1, 1):
            result = self._large_kernel(input, weight, bias, padding)
            if result is not None:
                return result

        # 4. On small feature maps, oneDNN spends most of its time reordering the weights. The
        # convolution then runs as a linear layer that is applied to every patch of the images.
        kernel_size = weight.shape[2:]
        # Each of these arguments is a pair, so `map` gives the output's size along both axes.
        height, width = map(_output_size, input.shape[2:], kernel_size, stride, padding, dilation)
        batch_size = len(input)
        positions = batch_size * height * width
        out_channels = len(weight)
        if not 0 < positions <= MAX_POSITIONS_PER_CHANNEL * out_channels:
            return None
        # `patches` has the shape (batch_size, height · width, in_channels · kernel area).
        patches = F.unfold(input, kernel_size, dilation=dilation, padding=padding, stride=stride).mT
        result = self._product(patches, weight, bias, clients=1)  # (1, positions, out_channels)
        result = result.view(batch_size, height, width, -1)
        return result.permute(0, 3, 1, 2).contiguous()  # (batch_size, out_channels, height, width)

    def _large_kernel(
        self, x: Tensor, weight: Tensor, bias: Tensor | None, padding: tuple[int, int]
    ) -> Tensor | None:
        """Convolve a layer that can be faster in the Fourier domain; return None for other layers.

        If only this batch is too small for that, PyTorch's convolution computes the result.
        """
        if {x.dtype, weight.dtype} != {torch.float32} or torch.is_autocast_enabled("cpu"):
            return None
        # This is the smallest batch size at which the Fourier domain is faster for this layer.
        min_batch = fourier.min_batch(x.shape[1:], weight.shape, padding)
        if min_batch == math.inf:  # No batch is large enough.
            return None
        # The code that counts FLOPs turns oneDNN (`mkldnn`) off. It needs the ordinary convolution.
        if len(x) >= min_batch and torch.backends.mkldnn.enabled:
            result = fourier.conv2d(x, weight, bias, padding)
        else:
            result = F.conv2d(x, weight, bias, stride=1, padding=padding)
        layout = torch.channels_last if self.channels_last else torch.contiguous_format
        return _convert(result, layout)

    def _view(self, input: Tensor, *shape: Any) -> Tensor | None:
        """Replace `view` by `reshape`, since `view` cannot flatten channels-last activations."""
        if input.is_contiguous():
            return None
        return input.reshape(*shape)

    def _max_pool2d(self, input: Tensor, *args: Any, **kwargs: Any) -> Tensor | None:
        """Pool in the channels-last layout, the only one for which the kernel is vectorized."""
        if input.ndim != 4:
            return None
        if not input.requires_grad and _halves_images(input, *args, **kwargs):
            # PyTorch's kernel would also find the indices, which only the backward pass needs.
            # Instead, take the maximum of each pair of rows, and then of each pair of columns.
            rows = torch.maximum(input[:, :, 0::2], input[:, :, 1::2])
            return torch.maximum(rows[..., 0::2], rows[..., 1::2]).contiguous()
        pooled = F.max_pool2d(_convert(input, torch.channels_last), *args, **kwargs)
        return _convert(pooled, torch.contiguous_format)


def _output_size(size: int, kernel: int, stride: int, padding: int, dilation: int) -> int:
    """Return the size of a convolution's output along one axis."""
    return (size + 2 * padding - dilation * (kernel - 1) - 1) // stride + 1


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


def to_channels_last(images: Tensor) -> Tensor:
    """Copy a batch of images to the channels-last layout.

    Unlike `contiguous`, this also changes the strides of images that have a single channel, and it
    works under vmap.
    """
    pixels = images.permute(0, 2, 3, 1).clone(memory_format=torch.contiguous_format)
    return pixels.permute(0, 3, 1, 2)


def _convert(x: Tensor, layout: torch.memory_format) -> Tensor:
    """Return `x` in the given memory layout.

    A hook converts the gradient of `x` back to the layout that `x` had. Otherwise, the backward
    pass of the preceding layer would mix the two layouts, which is slow.
    """
    converted = x.contiguous(memory_format=layout)
    if converted is not x and x.requires_grad:
        original = torch.contiguous_format if x.is_contiguous() else torch.channels_last

        def restore_layout(grad: Tensor | None) -> Tensor | None:
            return None if grad is None else grad.contiguous(memory_format=original)

        x.register_hook(restore_layout)
    return converted


_REPLACEMENTS: dict[Any, Callable[..., Tensor | None]] = {
    F.linear: Kernels._linear,
    F.conv2d: Kernels._conv2d,
    F.max_pool2d: Kernels._max_pool2d,
    Tensor.view: Kernels._view,
}
