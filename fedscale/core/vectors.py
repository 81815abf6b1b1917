"""Convert between dicts of named tensors and one flat vector per client.

Every tensor has one row per client. A `Payload` is a dict of such tensors.
"""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping

from fedscale.core.lazy import torch
from fedscale.core.payload import Payload


def flatten(payload: Mapping[str, torch.Tensor], names: Iterable[str]) -> torch.Tensor:
    """Flatten the named tensors into one row per client, in float32 or higher precision."""
    matrix = torch.cat([payload[name].reshape(len(payload[name]), -1) for name in names], dim=1)
    return matrix.to(torch.promote_types(matrix.dtype, torch.float32))


def unflatten(
    matrix: torch.Tensor, like: Mapping[str, torch.Tensor], names: Iterable[str]
) -> Payload:
    """Split a (clients, values) matrix into named tensors with the shapes and dtypes of `like`."""
    shapes = {name: like[name].shape[1:] for name in names}
    pieces = matrix.split([shape.numel() for shape in shapes.values()], dim=1)
    return Payload(
        {
            name: piece.reshape(len(matrix), *shape).to(like[name].dtype)
            for (name, shape), piece in zip(shapes.items(), pieces, strict=True)
        }
    )


def checked_vector(result: object, like: torch.Tensor) -> torch.Tensor:
    """Validate the tensor returned by an overridable method such as `compress` or `aggregate`.

    Return it with the dtype and device of `like`. Raise a TypeError unless it is a tensor of the
    same shape as `like`.
    """
    if not isinstance(result, torch.Tensor):
        raise TypeError(
            f"the custom method returned {type(result).__name__}; return a tensor with the shape "
            "of one flattened model update"
        )
    if result.shape != like.shape:
        raise TypeError(
            f"the custom method returned a tensor of shape {tuple(result.shape)}; return the shape "
            f"of one flattened model update, {tuple(like.shape)}"
        )
    return result.to(like, non_blocking=like.is_cuda)


def sparse_bytes(kept: int, count: int, value_bytes: int = 4) -> int:
    """Return the size of a message with `kept` of `count` values, and the shortest indices.

    A sender whose message would be larger than the dense vector sends that instead.
    """
    # Each kept value is sent with its index, which needs ⌈log₂ count⌉ bits.
    bits = 8 * value_bytes + max(0, count - 1).bit_length()
    return min(value_bytes * count, math.ceil(kept * bits / 8))
