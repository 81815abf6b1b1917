"""SGD steps whose backward pass adds the gradients directly to the weights or to the momentum.

With small mini-batches, writing a gradient to memory and reading it again takes as long as
computing it. All tensors have one row per client.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace

import torch
from torch import Tensor

from fedscale.core.payload import Payload

Backward = Callable[[Mapping[str, Tensor], Mapping[str, float]], Tensor]
"""`backward(totals, scales)` adds the gradients times `scales` to `totals`, and returns losses."""


@dataclass(frozen=True)
class FusedSGD:
    """Takes the steps of `clip_grad_norm_` and `torch.optim.SGD` for many clients.

    Attributes:
        rates: the learning rate of each parameter to update.
        momentum, weight_decay, max_grad_norm: the optimizer's settings; 0 disables each of them.
        momentum_buffers: the momentum of each parameter, which the steps update in place.
        nesterov: whether the momentum is Nesterov's.
    """

    rates: Mapping[str, float]
    momentum: float = 0.0
    weight_decay: float = 0.0
    max_grad_norm: float = 0.0
    momentum_buffers: Payload = field(default_factory=Payload)
    nesterov: bool = False

    @property
    def updates_during_backward(self) -> bool:
        """Whether each backward pass changes the weights, so that a batch must not be split."""
        return not (self.momentum or self.weight_decay or self.max_grad_norm)

    def at(self, clients: slice) -> FusedSGD:
        """Return the optimizer of some clients, which shares their momentum with this one."""
        return replace(self, momentum_buffers=self.momentum_buffers.at(clients))

    def step(self, params: Mapping[str, Tensor], backward: Backward) -> Tensor:
        """Update `params` in place, and return the clients' losses."""
        if self.updates_during_backward:
            return backward(params, {name: -rate for name, rate in self.rates.items()})

        # Nesterov's step needs the gradient itself, which therefore cannot go into the buffer.
        if self.momentum and not self.nesterov:
            directions = {
                name: self.momentum_buffers[name].mul_(self.momentum) for name in self.rates
            }
        else:
            directions = self._zeros(params)
        unscaled = dict.fromkeys(self.rates, 1.0)
        if self.max_grad_norm:
            # The norm is that of the gradient alone, which therefore needs its own memory.
            grads = self._zeros(params)
            losses = backward(grads, unscaled)
            factors = clipping_factors(grads.values(), self.max_grad_norm)
            for name, grad in grads.items():
                directions[name].addcmul_(grad, factors.view(-1, *[1] * (grad.ndim - 1)))
        else:
            losses = backward(directions, unscaled)

        for name, direction in directions.items():
            if self.weight_decay:
                direction.add_(params[name], alpha=self.weight_decay)
            if self.nesterov:
                buffer = self.momentum_buffers[name].mul_(self.momentum).add_(direction)
                direction.add_(buffer, alpha=self.momentum)
            params[name].sub_(direction, alpha=self.rates[name])
        return losses

    def _zeros(self, params: Mapping[str, Tensor]) -> dict[str, Tensor]:
        return {name: params[name].new_zeros(params[name].shape) for name in self.rates}


def clipping_factors(grads: Iterable[Tensor], limit: float) -> Tensor:
    """Return the factor by which `clip_grad_norm_` would scale each client's gradient."""
    # `unsqueeze` gives a scalar parameter, of shape (clients,), a dimension to flatten.
    parameter_norms = [grad.unsqueeze(-1).flatten(1).norm(dim=1) for grad in grads]
    # Along the first dimension, a client's norm would round differently for each number of clients.
    client_norms = torch.stack(parameter_norms, dim=1).norm(dim=1)
    factors: Tensor = limit / (client_norms + 1e-6)  # PyTorch adds the same constant.
    return factors.clamp(max=1)
