"""Optimizer functions and local training types from the first release, kept for old programs.

An optimizer updates many clients at once, so every tensor has one row per client.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Any, Protocol

import numpy as np
import torch
from torch import Tensor

from fedscale.local.optimizers import SAM
from fedscale.payload import per_client

Params = dict[str, Tensor]
"""Parameters or their gradients, by parameter name."""
Moments = dict[str, tuple[Tensor, ...]]
"""The optimizer's moment buffers for each parameter."""
Rates = Mapping[str, float]
"""The learning rate of each parameter."""
NAMES = ("adam", "sgd", "sam")


@dataclass(frozen=True)
class FunctionalOptimizer:
    """An optimizer whose `update(params, grads, moments, rates, step)` works in place."""

    moment_count: int
    update: Callable[[Params, Params, Moments, Rates, Any], None]
    # For SAM, `perturb(params, grads)` returns the parameters at which to recompute the gradient.
    perturb: Callable[..., Any] | None = None

    def init(self, params: Params) -> Moments:
        """Return the initial optimizer state: zero-filled moment buffers for every parameter."""
        copies = range(self.moment_count)
        return {name: tuple(torch.zeros_like(p) for _ in copies) for name, p in params.items()}


def adam(beta1: float = 0.9, beta2: float = 0.999, eps: float = 1e-8) -> FunctionalOptimizer:
    """Return Adam with bias correction. Steps count from 1."""

    def update(params: Params, grads: Params, moments: Moments, rates: Rates, step: Any) -> None:
        for name, p in params.items():
            m, v = moments[name]
            g = grads[name]
            # `step` may hold one number per client, which `per_client` shapes to broadcast with p.
            t = per_client(step, p)
            m.lerp_(g, 1 - beta1)
            v.lerp_(g * g, 1 - beta2)
            p.sub_(m / (1 - beta1**t) / ((v / (1 - beta2**t)).sqrt() + eps), alpha=rates[name])

    return FunctionalOptimizer(2, update)


def sgd(momentum: float | Tensor = 0.0) -> FunctionalOptimizer:
    """Return SGD with heavy-ball momentum, given as one value or one per client."""

    def update(params: Params, grads: Params, moments: Moments, rates: Rates, step: Any) -> None:
        for name, p in params.items():
            direction = grads[name]
            # With momentum, there is one buffer. Without, there is none and the loop does nothing.
            for buffer in moments[name]:
                # `p` may hold only the first clients, so a tensor is cut to the same length.
                factor = momentum[: len(p)] if isinstance(momentum, Tensor) else momentum
                direction = buffer.mul_(per_client(factor, p)).add_(direction)
            p.sub_(direction, alpha=rates[name])

    has_momentum = isinstance(momentum, Tensor) or momentum != 0
    return FunctionalOptimizer(int(has_momentum), update)


def sam(rho: float = 0.01, momentum: float | Tensor = 0.0) -> FunctionalOptimizer:
    """Return adaptive sharpness-aware minimization on top of `sgd`."""
    return replace(sgd(momentum), perturb=SAM(rho=rho).perturb)


def build(name: str, *, momentum: float | Tensor = 0.0, rho: float = 0.01) -> FunctionalOptimizer:
    """Return the optimizer "adam", "sgd" or "sam"; `rho` is the perturbation radius of SAM."""
    if name not in NAMES:
        raise ValueError(
            f"local.optimizer={name}: unknown optimizer; choose from {', '.join(NAMES)}"
        )
    if not all(0 <= value < 1 for value in torch.as_tensor(momentum).flatten().tolist()):
        raise ValueError(f"local.momentum={momentum}: the momentum must be at least 0 and below 1")
    if name == "adam":
        return adam()
    if name == "sgd":
        return sgd(momentum)
    return sam(rho, momentum)


class Settings(Protocol):
    """Local training hyperparameters, in the form that programs for the first release use."""

    optimizer: str
    lr: float
    prompt_lr: float
    epochs: int
    batch_size: int
    momentum: float
    mu: float
    rho: float


@dataclass(frozen=True)
class Devices:
    """The optimizer settings that differ between clients: proximal weight and momentum."""

    mu: np.ndarray
    momentum: np.ndarray


@dataclass(frozen=True)
class Memory:
    """The local optimizer state that clients keep between rounds.

    `anchor` holds the parameters that the proximal term pulls towards, `moments` the optimizer's
    moment buffers, and `steps` the number of steps taken.
    """

    anchor: Params
    moments: Params
    steps: Tensor
