"""The layers and functions that the fast paths are known to compute like PyTorch.

The fast paths train many clients at once with `vmap`, and may split or pad their batches. That is
correct only for operations that are stateless and treat the samples along dimension 0 separately.
The one exception that the fast paths support is BatchNorm, which mixes samples in training mode.

`FUNCTIONS` and `LAYERS` list these operations, each with a rule that says for which arguments it is
safe. For example, the rule of `mean` allows `x.mean(1)` and rejects `x.mean(0)`. `inspection`
admits a model to the fast paths only if every operation in it is listed and passes its rule.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Sequence
from typing import Any

import torch
import torch.nn.functional as F
from torch import Tensor, nn

Rule = Callable[..., bool]
"""Takes the arguments of an operation, and returns whether that call is allowed.

The argument `x` of a rule is the operation's input, whose dimension 0 is the batch of samples.
"""


def unpacked(arguments: Sequence[Any]) -> Sequence[Any]:
    """Return the numbers of a call such as `view(2, 3)`, which may also be `view((2, 3))`."""
    if isinstance(arguments[0], tuple | list):
        return arguments[0]
    return arguments


def _always(*_: object, **__: object) -> bool:
    return True


def _spares_batch(x: Tensor, dim: object = None, *_: object, **__: object) -> bool:
    """Return whether `dim` gives one or more dimensions, and none of them is dimension 0."""
    axes = dim if isinstance(dim, tuple | list) else [dim]
    # The remainder converts a negative dimension: for a matrix, -1 is 1 and -2 is 0.
    return bool(axes) and all(type(axis) is int and axis % x.ndim != 0 for axis in axes)


def _inserts_after_batch(x: Tensor, dim: int) -> bool:
    """Return whether the batch stays in dimension 0 if a new dimension is inserted at `dim`."""
    # A negative `dim` counts from the end of the result, which has one dimension more than `x`.
    return bool(dim % (x.ndim + 1) != 0)


def _has_channels(x: Tensor, weight: Tensor, *_: object, **__: object) -> bool:
    """Return whether a convolution's input has the shape (batch, channels, …).

    PyTorch regards an input with one dimension less as a single sample, so it would convolve over
    the batch as if that were the channels.
    """
    return x.ndim == weight.ndim


def _has_volumes(x: Tensor, *_: object, **__: object) -> bool:
    """Reject images, which PyTorch cannot pool across channels in the channels-last layout."""
    return x.ndim == 5


def _first_size_is_batch(x: Tensor, *shape: object) -> bool:
    """Allow `view(-1, …)`; the caller rewrites `view(batch_size, …)` to this form."""
    return bool(unpacked(shape)[0] == -1)


def _keeps_all_samples(x: Tensor, index: object) -> bool:
    """Return whether `x[index]` is like `x[:, 0]` or `x[..., 0]`, without advanced indexing."""
    first, *rest = index if isinstance(index, tuple) else [index]
    is_basic_indexing = all(
        item is None or item is ... or isinstance(item, int | slice) for item in rest
    )
    if not is_basic_indexing:
        return False
    if first is ...:
        # The items after the ellipsis index the last dimensions, except that None inserts a new
        # one. They must not reach dimension 0, as they do in `x[..., 0]` if `x` is a vector.
        indexed_dimensions = sum(item is not None for item in rest)
        return indexed_dimensions < x.ndim
    return isinstance(first, slice) and first == slice(None)


def _permutes_features(x: Tensor, *dims: object) -> bool:
    """Return whether `permute` leaves dimension 0 in its place."""
    return bool(unpacked(dims)[0] % x.ndim == 0)


_ACTIVATIONS = (
    "relu relu_ relu6 leaky_relu elu selu celu gelu silu mish hardswish hardsigmoid hardtanh "
    "softplus softsign logsigmoid sigmoid tanh"
)
_ARITHMETIC = (
    "add sub mul div truediv mod pow iadd isub imul itruediv "
    "abs neg square sqrt rsqrt exp log log1p sin cos"
)
_COMPARISONS = "eq ne lt le gt ge invert clamp clip maximum minimum where masked_fill"
_CONVERSIONS = "float long to contiguous clone"
_POOLS = "max_pool avg_pool adaptive_max_pool adaptive_avg_pool"

ELEMENTWISE = {
    *_ACTIVATIONS.split(),
    *_ARITHMETIC.split(),
    *_COMPARISONS.split(),
    *_CONVERSIONS.split(),
}
"""The functions that work element by element. The batch may be in any of their arguments."""
DROPOUTS = {"dropout", "dropout1d", "dropout2d", "dropout3d"}
RESHAPES = {"view", "reshape"}
JOINS = {"cat", "concat", "stack"}

FUNCTIONS: dict[str, Rule] = {
    **dict.fromkeys((*ELEMENTWISE, *DROPOUTS, "interpolate"), _always),
    **{f"{pool}{n}d": _always for pool in _POOLS.split() for n in (1, 2)},
    **{f"{pool}3d": _has_volumes for pool in _POOLS.split()},
    **dict.fromkeys(("sum", "mean", "amax", "softmax", "log_softmax", "squeeze"), _spares_batch),
    **dict.fromkeys(("conv1d", "conv2d", "conv3d"), _has_channels),
    **dict.fromkeys(RESHAPES, _first_size_is_batch),
    "getitem": _keeps_all_samples,
    "permute": _permutes_features,
    "flatten": lambda x, start_dim=0, end_dim=-1: _spares_batch(x, start_dim),
    "unflatten": lambda x, dim, sizes: _spares_batch(x, dim),
    "unsqueeze": _inserts_after_batch,
    "transpose": lambda x, dim0, dim1: _spares_batch(x, (dim0, dim1)),
    "normalize": lambda x, p=2, dim=1, eps=0: _spares_batch(x, dim),
    # `repeat` must neither add a leading dimension nor repeat dimension 0.
    "repeat": lambda x, *sizes: len(sizes) == x.ndim and sizes[0] == 1,
    # `pad` has two numbers per dimension, starting at the last, and must not reach dimension 0.
    "pad": lambda x, pad, *_, **__: len(pad) // 2 < x.ndim,
    # These products sum over the last dimension of `x`, which for a vector would be the batch. An
    # `other` that is a matrix is the same for every sample.
    "linear": lambda x, *_, **__: x.ndim > 1,
    "matmul": lambda x, other: x.ndim > 1 and other.ndim == 2,
    "cat": lambda tensors, dim=0: _spares_batch(tensors[0], dim),
    "concat": lambda tensors, dim=0: _spares_batch(tensors[0], dim),
    "stack": lambda tensors, dim=0: _inserts_after_batch(tensors[0], dim),
}
"""The rule of each function, method or operator, by name."""

NAMES: dict[int, str] = {
    id(function): name
    for name in FUNCTIONS
    for owner in (torch, F, operator)
    if callable(function := getattr(owner, name, None))
}
"""Maps the `id` of a function object, such as `torch.relu` or `F.relu`, to its name above."""

DROPOUT_LAYERS = nn.Dropout, nn.Dropout1d, nn.Dropout2d, nn.Dropout3d
BATCH_NORMS = nn.BatchNorm1d, nn.BatchNorm2d, nn.BatchNorm3d
_POOLS_3D = nn.MaxPool3d, nn.AdaptiveMaxPool3d, nn.AvgPool3d, nn.AdaptiveAvgPool3d


def _layers(names: str, rule: Rule) -> dict[type[nn.Module], Rule]:
    """Give one rule to the classes of `torch.nn` with these names."""
    return {getattr(nn, name): rule for name in names.split()}


def _spatial_layers(names: str, rule: Rule) -> dict[type[nn.Module], Rule]:
    """Give one rule to the 1d, 2d and 3d versions of these layers."""
    return {getattr(nn, f"{name}{n}d"): rule for name in names.split() for n in (1, 2, 3)}


def _ordinary_pooling(layer: nn.Module, x: Tensor) -> bool:
    """Return whether the layer returns no indices and, if it has three dimensions, gets volumes."""
    is_3d = isinstance(layer, _POOLS_3D)
    return not getattr(layer, "return_indices", False) and (not is_3d or _has_volumes(x))


def _ordinary_embedding(layer: nn.Embedding, x: Tensor) -> bool:
    """Return whether the layer has no option that alters its gradient or rescales its weight."""
    if layer.padding_idx is not None or layer.max_norm is not None:
        return False
    return not (layer.scale_grad_by_freq or layer.sparse)


def _has_moving_averages(layer: nn.Module, x: Tensor) -> bool:
    """Return whether a BatchNorm layer keeps exponential moving averages of its statistics."""
    # With `track_running_stats=False` it keeps none, and with `momentum=None` a cumulative average.
    return layer.running_mean is not None and layer.momentum is not None


LAYERS: dict[type[nn.Module], Rule] = {
    **_layers("ReLU ReLU6 LeakyReLU ELU SELU CELU GELU SiLU Mish Hardswish", _always),
    **_layers("Hardsigmoid Hardtanh Softplus Softsign LogSigmoid Sigmoid Tanh", _always),
    **_layers("Identity Upsample GroupNorm", _always),
    **_layers("Softmax LogSoftmax Unflatten", lambda layer, x: _spares_batch(x, layer.dim)),
    **_spatial_layers("MaxPool AdaptiveMaxPool AvgPool AdaptiveAvgPool", _ordinary_pooling),
    **_spatial_layers("Conv ConvTranspose", lambda layer, x: _has_channels(x, layer.weight)),
    **dict.fromkeys(DROPOUT_LAYERS, _always),
    **dict.fromkeys(BATCH_NORMS, _has_moving_averages),
    nn.Linear: lambda layer, x: x.ndim > 1,
    nn.Flatten: lambda layer, x: _spares_batch(x, layer.start_dim),
    # LayerNorm normalizes over the last dimensions, which must not include the batch.
    nn.LayerNorm: lambda layer, x: x.ndim > len(layer.normalized_shape),
    nn.Embedding: _ordinary_embedding,
}
"""The rule of each class of `torch.nn`. These rules take the layer and its input."""
