"""Operations that all learners apply to tensors with one row per client."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import torch
from torch import Tensor

from fedscale.core.payload import Outputs, Payload


def count_clients(payload: Mapping[str, Tensor]) -> int:
    """Return the number of clients whose tensors `payload` holds."""
    return len(next(iter(payload.values())))


def zero_gradients(payload: Payload) -> Payload:
    """Return a contiguous tensor of zeros for each trainable parameter."""
    return Payload({name: value.new_zeros(value.shape) for name, value in payload.trained.items()})


def stack_outputs(client_outputs: Sequence[Outputs]) -> Outputs:
    """Stack the logits and the features of single clients along a new client axis."""
    logits, features = zip(*client_outputs, strict=True)
    return Outputs(torch.stack(logits), torch.stack(features))


def apply_heads(payload: Mapping[str, Tensor], features: Tensor) -> Tensor:
    """Apply each client's linear classifier to its features (clients, batch, width)."""
    weights = payload["head.weight"].transpose(1, 2)
    return torch.baddbmm(payload["head.bias"][:, None], features, weights)
