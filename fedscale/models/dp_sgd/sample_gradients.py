"""The per-sample gradients of single layers, from their inputs and their outputs' gradients.

Each function in `RULES` takes the gradient of an operator's output, followed by that operator's
own arguments. It returns the gradients of the weight and of the bias. Dimension 0 is the batch.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import torch
import torch.nn.functional as F
from torch import Tensor

FEW_CHANNELS = 4
"""With up to this many input channels, patches are copied faster from the default layout."""


class UnknownGradientError(Exception):
    """No rule gives the per-sample gradients of a parameter."""


class DenseGradients(NamedTuple):
    """A parameter's gradient for each sample, with the shape (batch, …)."""

    grads: Tensor

    def squared_norms(self) -> Tensor:
        """Return the squared norm of each sample's gradient."""
        return torch.linalg.vector_norm(self.grads.flatten(1), dim=1).square()

    def add_to(self, total: Tensor, factors: Tensor) -> None:
        """Add each sample's gradient, multiplied by its factor, to `total`."""
        total += (factors @ self.grads.flatten(1)).view(total.shape)


class FactoredGradients(NamedTuple):
    """A weight matrix's gradients `output_grads[i].T @ inputs[i]`, which are never stored.

    Both factors have the shape (batch, positions, features).
    """

    inputs: Tensor
    output_grads: Tensor

    def squared_norms(self) -> Tensor:
        """Return the squared norm of each sample's gradient."""
        # ‖GᵀX‖² is the inner product of the Gram matrices XXᵀ and GGᵀ.
        products = _gram_matrices(self.inputs) * _gram_matrices(self.output_grads)
        return products.sum((1, 2)).clamp(min=0)

    def add_to(self, total: Tensor, factors: Tensor) -> None:
        """Add each sample's gradient, multiplied by its factor, to `total`."""
        scaled = (self.output_grads * factors[:, None, None]).flatten(0, 1)
        inputs = self.inputs.flatten(0, 1)
        if total.ndim == 2:
            total.addmm_(scaled.T, inputs)
        else:
            total += (scaled.T @ inputs).view(total.shape)


class ChannelsLastGradients(NamedTuple):
    """A convolution's gradients, computed in the order (outputs, height, width, inputs)."""

    grads: DenseGradients | FactoredGradients

    def squared_norms(self) -> Tensor:
        """Return the squared norm of each sample's gradient."""
        return self.grads.squared_norms()

    def add_to(self, total: Tensor, factors: Tensor) -> None:
        """Add each sample's gradient, multiplied by its factor, to `total`."""
        self.grads.add_to(total.permute(0, 2, 3, 1), factors)


SampleGradients = DenseGradients | FactoredGradients | ChannelsLastGradients
LayerGradients = list[tuple[Tensor | None, SampleGradients]]
"""A layer's weight and bias, each with its gradients. A missing bias is None."""


def _gram_matrices(rows: Tensor) -> Tensor:
    if rows.shape[1] == 1:
        return rows.square().sum(2, keepdim=True)
    return rows @ rows.mT


def _products(inputs: Tensor, output_grads: Tensor) -> DenseGradients | FactoredGradients:
    """Return a weight matrix's gradients in the form that needs less memory for their norms."""
    _, positions, in_features = inputs.shape
    if 2 * positions**2 < in_features * output_grads.shape[2]:
        return FactoredGradients(inputs, output_grads)
    return DenseGradients(output_grads.mT @ inputs)


def _linear(
    grad: Tensor, input: Tensor, weight: Tensor, bias: Tensor | None = None
) -> LayerGradients:
    if weight.ndim != 2 or (bias is not None and bias.shape != weight.shape[:1]):
        raise UnknownGradientError
    inputs = input.reshape(len(input), -1, input.shape[-1])
    output_grads = grad.reshape(len(grad), -1, grad.shape[-1])
    return [(weight, _products(inputs, output_grads)), (bias, DenseGradients(output_grads.sum(1)))]


def _conv2d(  # noqa: PLR0917  (PyTorch's signature)
    grad: Tensor,
    input: Tensor,
    weight: Tensor,
    bias: Tensor | None = None,
    stride: Any = (1, 1),
    padding: Any = (0, 0),
    dilation: Any = (1, 1),
    groups: int = 1,
) -> LayerGradients:
    if groups != 1 or _pair(dilation) != (1, 1):
        raise UnknownGradientError
    height, width = weight.shape[2:]
    row_stride, column_stride = _pair(stride)
    padded = F.pad(input, _margins(padding, height, width))
    is_channels_last = input.shape[1] > FEW_CHANNELS  # Copying patches needs long contiguous runs.
    if is_channels_last:
        padded = padded.contiguous(memory_format=torch.channels_last)
    # This view has the shape (batch, channels, output rows, output columns, height, width).
    windows = padded.unfold(2, height, row_stride).unfold(3, width, column_stride)
    output_grads = grad.flatten(2).mT
    batch_size, positions, _ = output_grads.shape

    weight_grads: SampleGradients
    if is_channels_last:
        patches = windows.permute(0, 2, 3, 4, 5, 1).reshape(batch_size, positions, -1)
        weight_grads = ChannelsLastGradients(_products(patches, output_grads))
    else:
        patches = windows.permute(0, 1, 4, 5, 2, 3).reshape(batch_size, -1, positions).mT
        weight_grads = _products(patches, output_grads)
    return [(weight, weight_grads), (bias, DenseGradients(output_grads.sum(1)))]


def _pair(option: int | Sequence[int]) -> tuple[int, int]:
    return (option, option) if isinstance(option, int) else (option[0], option[-1])


def _margins(padding: Any, height: int, width: int) -> tuple[int, ...]:
    """Return a convolution's padding as (left, right, top, bottom), given its kernel's size."""
    if padding == "same":
        return (width - 1) // 2, width // 2, (height - 1) // 2, height // 2
    rows, columns = _pair(0 if padding == "valid" else padding)
    return columns, columns, rows, rows


def _group_norm(
    grad: Tensor, input: Tensor, num_groups: int, weight: Tensor, bias: Tensor | None, eps: float
) -> LayerGradients:
    normalized = F.group_norm(input, num_groups, eps=eps)
    by_channel = (*input.shape[:2], -1)
    weight_grads = (grad * normalized).reshape(by_channel).sum(2)
    bias_grads = grad.reshape(by_channel).sum(2)
    return [(weight, DenseGradients(weight_grads)), (bias, DenseGradients(bias_grads))]


def _layer_norm(
    grad: Tensor,
    input: Tensor,
    normalized_shape: Sequence[int],
    weight: Tensor,
    bias: Tensor | None,
    eps: float,
) -> LayerGradients:
    normalized = F.layer_norm(input, normalized_shape, eps=eps)
    by_position = (len(input), -1, *normalized_shape)
    weight_grads = (grad * normalized).reshape(by_position).sum(1)
    bias_grads = grad.reshape(by_position).sum(1)
    return [(weight, DenseGradients(weight_grads)), (bias, DenseGradients(bias_grads))]


RULES: dict[Any, Callable[..., LayerGradients]] = {
    F.linear: _linear,
    F.conv2d: _conv2d,
    F.group_norm: _group_norm,
    F.layer_norm: _layer_norm,
}
