"""The server optimizers FedAvgM (Hsu et al. 2019), FedAdagrad, FedAdam and FedYogi.

The last three follow Algorithm 2 of Reddi et al. 2021 (arXiv:2003.00295): the second moment starts
at the square of the setting `tau`, and there is no bias correction.

A `Payload` is a dict of named tensors with elementwise arithmetic, and `|` joins two of them. The
state holds both moments in one payload: `under("m")` renames each tensor NAME to `m.NAME`, and
`inside("m")` selects those tensors and removes the prefix. A class's `key` is its `server.name`.
"""

from __future__ import annotations

from typing import ClassVar

from fedscale.core.lazy import torch
from fedscale.core.part import Clients, Positive, Probability
from fedscale.core.payload import Payload
from fedscale.local.base import schedule_factor, training_rounds
from fedscale.local.sgd import scheduler_factor
from fedscale.merge.server_optimizers.base import ServerOptimizer


class ServerSGD(ServerOptimizer):
    """SGD with momentum on the server: m ← β m + Δ, x ← x + η m. The defaults give FedAvg.

    Δ is the aggregated client update, m the momentum buffer, β the momentum coefficient, x the
    global model, and η the server learning rate.

    FL-bench's FedAvgM uses Nesterov momentum instead, and so gives other results.
    """

    key: ClassVar[str] = "sgd"

    momentum: Probability = 0.0
    """Server momentum β."""
    follow_schedule: bool = False
    """Scale the server learning rate by the clients' warm-up and `local.lr_schedule`."""

    def apply(self, clients: Clients, before: Payload, merged: Payload) -> Payload:
        """Update the global model with this round's server learning rate."""
        if not self.follow_schedule:
            return super().apply(clients, before, merged)
        run = clients.run
        factor = schedule_factor(run.local, clients.step.round, training_rounds(run))
        factor *= scheduler_factor(run, clients.step.round)
        scheduled = self.model_copy(update={"lr": factor * self.lr})
        return ServerOptimizer.apply(scheduled, clients, before, merged)

    def init(self, params: Payload) -> Payload:
        """Start the momentum buffer at zero."""
        return (0 * params).under("m") if self.momentum else Payload()

    def update(
        self, params: Payload, delta: Payload, state: Payload, round: int
    ) -> tuple[Payload, Payload]:
        """Move the global model along the aggregated client update `delta`, with momentum."""
        if not self.momentum:
            return super().update(params, delta, state, round)
        m = self.momentum * state.inside("m") + delta
        return params + self.lr * m, m.under("m")


class AdaptiveServer(ServerOptimizer):
    """Base class of the adaptive server optimizers FedAdagrad, FedAdam and FedYogi.

    The global model moves by lr · m / (√v + tau), where m and v are the first and second moment
    estimates of the aggregated client update. Subclasses define how v is updated.
    """

    lr: Positive = 0.01
    """Server learning rate."""
    momentum: Probability = 0.9
    """Decay rate β₁ of the first moment."""
    tau: Positive = 1e-3
    """Adaptivity τ, added to the denominator; smaller values adapt more."""

    def init(self, params: Payload) -> Payload:
        """Initialize the first moment estimate to zero and the second to `tau` squared."""
        zero = 0 * params
        return zero.under("m") | (zero + self.tau**2).under("v")

    def second_moment(self, v: torch.Tensor, squared: torch.Tensor) -> torch.Tensor:
        """Return the new second moment from the old one and the squared update."""
        raise NotImplementedError(
            f"{type(self).__name__} must implement second_moment(), which returns the server "
            "optimizer's new second moment estimate"
        )

    def update(
        self, params: Payload, delta: Payload, state: Payload, round: int
    ) -> tuple[Payload, Payload]:
        """Take one adaptive step along the aggregated client update `delta`.

        Return the new global parameters and the updated first and second moment estimates.
        """
        m = self.momentum * state.inside("m") + (1 - self.momentum) * delta
        v = Payload({k: self.second_moment(state[f"v.{k}"], d.square()) for k, d in delta.items()})
        scale = {name: value.sqrt() + self.tau for name, value in v.items()}
        return params + self.lr * m / scale, m.under("m") | v.under("v")


class ServerAdagrad(AdaptiveServer):
    """Adagrad on the server (FedAdagrad)."""

    key: ClassVar[str] = "adagrad"

    momentum: Probability = 0.0
    """Decay rate β₁ of the first moment."""

    def second_moment(self, v: torch.Tensor, squared: torch.Tensor) -> torch.Tensor:
        """Return Adagrad's new second moment: the old one plus the squared update."""
        return v + squared


class ServerAdam(AdaptiveServer):
    """Adam on the server (FedAdam)."""

    key: ClassVar[str] = "adam"

    beta2: Probability = 0.99
    """Decay rate β₂ of the second moment."""

    def second_moment(self, v: torch.Tensor, squared: torch.Tensor) -> torch.Tensor:
        """Return Adam's new second moment, an exponential moving average of the squared update."""
        return self.beta2 * v + (1 - self.beta2) * squared


class ServerYogi(ServerAdam):
    """Yogi on the server (FedYogi)."""

    key: ClassVar[str] = "yogi"

    def second_moment(self, v: torch.Tensor, squared: torch.Tensor) -> torch.Tensor:
        """Return Yogi's new second moment, which moves `v` towards the `squared` update.

        Unlike in Adam, the size of the move is (1 − `beta2`) · `squared`, whatever the value of
        `v`.
        """
        return v - (1 - self.beta2) * squared * (v - squared).sign()
