"""AFL's message passing from `fedscale.server.analytic`, expressed as ridge regressions."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

import torch
from torch import Tensor

from fedscale.heads.analytic import ridge_solve, solve
from fedscale.local.statistics import packed_size


class Message(NamedTuple):
    """An AFL client's classifier (d, K) and regularized Gram matrix (d, d)."""

    weight: Tensor
    gram: Tensor


def afl_message(R: Tensor, C: Tensor, rg: float) -> Message:
    """Return a client's message from R = Σ h hᵀ, C = Σ h yᵀ and the regularization `rg`."""
    return Message(ridge_solve(R, C, rg), R.double() + rg * _identity(R))


def afl_join(u: Message, v: Message) -> Message:
    """Combine two messages into the message for both clients' samples."""
    return afl_message(u.gram + v.gram, u.gram @ u.weight + v.gram @ v.weight, 0.0)


def afl_aggregate(
    messages: Iterable[tuple[Tensor, Tensor]], rg: float, lam: float | None = 0.0
) -> Tensor:
    """Return the global classifier with regularization `lam`; None keeps each client's `rg`."""
    pairs = [(weight.double(), gram.double()) for weight, gram in messages]
    if not pairs or min(rg, lam or 0) < 0:
        raise ValueError("afl_aggregate needs at least one message and non-negative rg and lam")
    total = torch.stack([gram for _, gram in pairs]).sum(0)
    sums = torch.stack([gram @ weight for weight, gram in pairs]).sum(0)
    lam = len(pairs) * rg if lam is None else lam
    system = total + (lam - len(pairs) * rg) * _identity(total)
    size = torch.maximum(total.diagonal(), system.diagonal())
    return solve(system, sums, size, lam=lam, name="the aggregated Gram matrix")


def message_bytes(width: int, num_classes: int, prompts: int = 0) -> int:
    """Return the size of a client's float64 statistics and float32 prompts."""
    return 8 * (packed_size(width) + width * num_classes) + 4 * prompts * width


def fedcgs_message_bytes(width: int, num_classes: int) -> int:
    """Return the size of a FedCGS client's statistics, including its class counts."""
    return message_bytes(width, num_classes) + 8 * num_classes


def _identity(like: Tensor) -> Tensor:
    return torch.eye(len(like), dtype=torch.float64, device=like.device)
