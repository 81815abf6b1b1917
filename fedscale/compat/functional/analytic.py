"""The former `fedscale.server.analytic`: analytic federated learning (AFL) by ridge regression."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, NamedTuple

import torch
from torch import Tensor

from fedscale.heads import analytic
from fedscale.local.statistics import packed_size


class Message(NamedTuple):
    """A client's upload in analytic federated learning (AFL).

    It holds a ridge classifier (features, classes) and the regularized Gram matrix of the features.
    """

    weight: Tensor
    gram: Tensor


def ridge_solve(R: Tensor, C: Tensor, lam: float, *, key: str = "head.lam") -> Tensor:
    """Return the ridge regression weights. `key`, which only reworded errors, has no effect."""
    return analytic.ridge_solve(R, C, lam)


def solve(*args: Any, key: str = "head.lam", **options: Any) -> Tensor:
    """Solve a regularized linear system. `key`, which only reworded errors, has no effect."""
    return analytic.solve(*args, **options)


def afl_message(R: Tensor, C: Tensor, rg: float) -> Message:
    """Return a client's ridge classifier and Gram matrix, both regularized by `rg`.

    R = Σ h hᵀ and C = Σ h yᵀ are sums over its feature vectors h and one-hot labels y.
    """
    return Message(ridge_solve(R, C, rg), R.double() + rg * _identity(R))


def afl_join(u: Message, v: Message) -> Message:
    """Combine two clients' ridge classifiers and Gram matrices into those of their pooled data."""
    # A classifier solves gram @ weight = C, so this product recovers the client's sums C. Both Gram
    # matrices already include their regularization, so no more is added.
    return afl_message(u.gram + v.gram, u.gram @ u.weight + v.gram @ v.weight, 0.0)


def afl_aggregate(
    messages: Iterable[tuple[Tensor, Tensor]], rg: float, lam: float | None = 0.0
) -> Tensor:
    """Combine the clients' (classifier, Gram matrix) pairs into one global ridge classifier.

    `rg` is the regularization that each client used. `lam` replaces it, unless it is None.
    """
    pairs = [(weight.double(), gram.double()) for weight, gram in messages]
    if not pairs or min(rg, lam or 0) < 0:
        raise ValueError(
            "afl_aggregate needs at least one message (a client's classifier and Gram matrix) "
            "and non-negative rg and lam (the ridge regularization strengths)"
        )
    total_gram = torch.stack([gram for _, gram in pairs]).sum(0)
    total_sums = torch.stack([gram @ weight for weight, gram in pairs]).sum(0)  # Σ C
    # Every client has added `rg` to its diagonal, so the total contains it once per client.
    included_lam = len(pairs) * rg
    wanted_lam = included_lam if lam is None else lam
    system = total_gram + (wanted_lam - included_lam) * _identity(total_gram)
    # `solve` returns X with system @ X = total_sums, and estimates the rounding error of `system`
    # from `magnitude`. If the line above has shrunk the diagonal, the error is still that of the
    # larger values in `total_gram`.
    magnitude = torch.maximum(total_gram.diagonal(), system.diagonal())
    return solve(system, total_sums, magnitude, lam=wanted_lam, name="the aggregated Gram matrix")


def message_bytes(width: int, num_classes: int, prompts: int = 0) -> int:
    """Return the bytes of a client's Gram matrix, per-class feature sums and prompts."""
    # The statistics are float64, with one triangle of the Gram matrix, and the prompts are float32.
    return 8 * (packed_size(width) + width * num_classes) + 4 * prompts * width


def fedcgs_message_bytes(width: int, num_classes: int) -> int:
    """Return the bytes of a FedCGS upload: Gram matrix, per-class feature sums and class counts."""
    return message_bytes(width, num_classes) + 8 * num_classes


def _identity(like: Tensor) -> Tensor:
    return torch.eye(len(like), dtype=torch.float64, device=like.device)
