"""Mime: local steps mimic a centralized optimizer, whose state only the server updates."""

import copy
from collections.abc import Sized
from typing import Any, cast

import torch
from pydantic import Field
from torch import Tensor, nn

import fedscale as fs


class Mime(fs.Algorithm):
    """Variance-reduced local steps with the server's momentum.

    In a first exchange, the server averages the clients' full gradients at its model x into c. In a
    second, they take steps y ← y − η ((1 − β) g + β m), with g = ∇f(y) − ∇f(x) + c on each
    mini-batch and a fixed momentum m. The server averages the models and sets m ← (1 − β) c + β m.
    MimeLite uses g = ∇f(y) and needs only one exchange.

    Deviations: the base optimizer is SGD with or without momentum; the adaptive ones are not
    included. Clients are weighted as in FedAvg, as in the authors' FedJAX code. With BatchNorm, a
    full gradient is the mean over mini-batches, and only the passes at y update the running
    statistics. Compression and attacks on updates act on the model, but not on the gradient.

    FedJAX's momentum has no factor 1 − β, so its learning rate equals `local.lr` × (1 − β). Divide
    a rate from there by 1 − β: with β = 0.9, a copied rate is ten times too small.
    """

    key = "mime"
    paper = "Karimireddy et al. 2021, arXiv:2008.03606"
    mechanism = "update correction"
    sends = "model, full gradient"
    uploads = ("model", "gradient")
    # The method needs a central server, and a local optimizer without momentum ("plain steps").
    needs = frozenset({"server", "plain steps"})
    evaluates_global = True  # All clients are evaluated with the server's model.

    beta: float = Field(0.9, ge=0, lt=1)
    """Momentum β of the base optimizer. It builds up over about 1 / (1 − β) rounds, so short runs
    need a lower one."""
    lite: bool = False
    """Use MimeLite, which has no variance reduction."""

    @property
    def exchanges(self) -> int:  # type: ignore[override]
        """The number of exchanges per round."""
        return 1 if self.lite else 2

    def search_space(self, run: Any) -> dict[str, object]:
        """Return the momentum coefficients to try."""
        return {"beta": [0.0, 0.5, 0.9, 0.99]}

    def initialize(self, server: fs.Server) -> None:
        """Start with a momentum of zero; without momentum, none is stored or sent."""
        trained = self.trained(server.model) if self.beta else {}
        server.state["momentum"] = {name: torch.zeros_like(w) for name, w in trained.items()}

    def trained(self, model: nn.Module) -> dict[str, Tensor]:
        """Return the parameters that are not frozen."""
        return {name: w for name, w in model.named_parameters() if w.requires_grad}

    def broadcast(self, server: fs.Server, client_id: int) -> dict[str, Any]:
        """Send x in the first exchange, and m and c for the local steps in the last."""
        message = {}
        if server.exchange == 1:
            message["model"] = server.model.state_dict()
        if server.exchange == self.exchanges:
            # The state has "momentum" (m). In a second exchange, it also has "gradient" (c), which
            # `aggregate` stored after the first.
            message |= server.state
        return message

    def gradient(self, client: fs.Client, at: dict[str, Tensor], x: Any, y: Tensor) -> Any:
        """Return a batch's gradient for the weights `at`, without changing the model's buffers."""
        # Here, `x` and `y` are the batch's inputs and targets, not the models in the formulas.
        model = client.model.train()
        buffers = {name: buffer.clone() for name, buffer in model.named_buffers()}
        # `predict` runs the model with these tensors in place of its own, like `functional_call`.
        loss = client.loss(client.predict(model, x, weights=at | buffers), y)
        grads = torch.autograd.grad(loss, list(at.values()), materialize_grads=True)
        return dict(zip(at, grads, strict=True))

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Send the full gradient in the first exchange, and the trained model in the last."""
        # `start` is the server's model x. In the first exchange, `client.model` is loaded from the
        # message, and in the second, it still has these weights.
        start = copy.deepcopy(self.trained(client.model))
        update: dict[str, Any] = {}
        if client.exchange == 1:
            full_gradient = {name: torch.zeros_like(w) for name, w in start.items()}
            loader = client.loader()  # It may leave out the last batch.
            epoch_length = len(cast(Sized, loader.sampler))
            num_samples = min(epoch_length, len(loader) * loader.batch_size)
            for inputs, targets in loader:
                for name, grad in self.gradient(client, start, inputs, targets).items():
                    full_gradient[name].add_(grad, alpha=len(targets) / num_samples)
            update["gradient"] = full_gradient
        if client.exchange < self.exchanges:  # Only the last exchange has local steps.
            return update

        # `client.train` takes plain SGD steps on a loss, so it needs a loss whose gradient at the
        # local model y is Mime's direction. Substituting g = ∇f(y) − ∇f(x) + c gives
        #     (1 − β) g + β m = (1 − β) ∇f(y) + shift,
        #     where shift = β m + (1 − β) (c − ∇f(x)), or only β m in MimeLite.
        # The shift does not depend on y, so this is the gradient of the surrogate loss
        #     (1 − β) f(y) + ⟨y, shift⟩.
        def loss(model: nn.Module, inputs: Any, targets: Tensor) -> Tensor:
            # With β = 0, no momentum is sent, so `shift` starts as an empty dict.
            shift = {name: self.beta * m for name, m in message["momentum"].items()}
            if not self.lite:
                gpus = [client.device] if client.device.type == "cuda" else []
                # `fork_rng` restores the generators, so ∇f(x) and ∇f(y) get the same dropout masks.
                with torch.random.fork_rng(gpus):
                    start_gradient = self.gradient(client, start, inputs, targets)
                for name, c in message["gradient"].items():
                    shift[name] = shift.get(name, 0) + (1 - self.beta) * (c - start_gradient[name])
            batch_loss = client.loss(client.predict(model, inputs), targets)
            y = self.trained(model)
            surrogate = (1 - self.beta) * batch_loss + sum(
                (y[name] * direction).sum() for name, direction in shift.items()
            )
            # The term in parentheses is 0, but has the surrogate's gradient. The value that is
            # logged as the training loss is therefore `batch_loss`.
            return batch_loss.detach() + (surrogate - surrogate.detach())

        client.train(client.model, loss)
        return update | {"model": client.model.state_dict()}

    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Average the gradients; after the last exchange, average the models and update m."""
        if server.exchange == 1:
            gradients = [update["gradient"] for update in updates]
            weights = [update.weight for update in updates]
            server.state["gradient"] = fs.average(gradients, weights)
        if server.exchange == self.exchanges:
            super().aggregate(server, updates)  # This sets `server.model` to the average model.
            c = server.state.pop("gradient")
            m = server.state["momentum"]
            # m ← (1 − β) c + β m
            server.state["momentum"] = {name: c[name].lerp(m[name], self.beta) for name in m}
