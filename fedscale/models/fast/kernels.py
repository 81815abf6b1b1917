"""Faster CPU versions of the linear, convolution and pooling operators, for small mini-batches.

The gradient of a linear layer's weight is the product of two thin matrices: the gradient of its
output and its input. With a small batch, writing that product to memory takes longer than computing
it. The operators here therefore keep the two factors, and the caller multiplies them directly into
their destination.

Within a `with Kernels(...)` block, the operators in `_REPLACEMENTS` go to methods of `Kernels`. A
method returns None if it does not apply, and PyTorch's own operator then runs. The first
convolution switches the activations to the channels-last layout, which is safe only for a model
that has passed the inspection.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor
from torch.autograd.graph import GradientEdge, get_gradient_edge
from torch.overrides import TorchFunctionMode

from fedscale.models.fast import convolutions, onednn
from fedscale.models.fast.layouts import to_layout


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

    def __init__(self, weights: Mapping[str, Tensor]) -> None:
        """Record the factors of `weights`, and leave all other gradients to autograd."""
        super().__init__()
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
        """Convolve in the channels-last layout, with the method that suits the layer."""
        if input.ndim != 4:
            return None
        options = convolutions.Options(stride, padding, dilation, groups)
        result = convolutions.conv2d(input, weight, bias, options, self._apply_to_patches)
        if result is None:
            # oneDNN's channels-last kernel for some strided 1 × 1 convolutions corrupts memory.
            is_faulty = onednn.needs_channels_first(weight, stride)
            layout = torch.contiguous_format if is_faulty else torch.channels_last
            result = F.conv2d(to_layout(input, layout), weight, bias, *options)
        return to_layout(result, torch.channels_last)

    def _conv_transpose2d(
        self, input: Tensor, weight: Tensor, bias: Tensor | None = None, stride: Any = 1, *rest: Any
    ) -> Tensor | None:
        """Avoid the faulty kernel, which also computes this weight's gradient."""
        if input.ndim != 4 or not onednn.needs_channels_first(weight, stride):
            return None
        images = to_layout(input, torch.contiguous_format)
        return F.conv_transpose2d(images, weight, bias, stride, *rest)

    def _apply_to_patches(self, patches: Tensor, weight: Tensor, bias: Tensor | None) -> Tensor:
        if id(weight) in self.names:
            return self._product(patches, weight, bias, clients=1)
        return F.linear(patches, weight.flatten(1), bias)

    def _view(self, input: Tensor, *shape: Any) -> Tensor | None:
        """Replace `view` by `reshape`, since `view` cannot flatten channels-last activations."""
        if input.is_contiguous():
            return None
        return input.reshape(*shape)

    def _max_pool2d(self, input: Tensor, *args: Any, **kwargs: Any) -> Tensor | None:
        return convolutions.max_pool2d(input, *args, **kwargs)


_REPLACEMENTS: dict[Any, Callable[..., Tensor | None]] = {
    F.linear: Kernels._linear,
    F.conv2d: Kernels._conv2d,
    F.conv_transpose2d: Kernels._conv_transpose2d,
    F.max_pool2d: Kernels._max_pool2d,
    Tensor.view: Kernels._view,
}
