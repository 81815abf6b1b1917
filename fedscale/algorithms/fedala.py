"""FedALA: adaptive local aggregation of the global and the local model."""

import math
from typing import Any

import torch
from pydantic import Field
from torch import Tensor, nn

import fedscale as fs


class FedALA(fs.Algorithm):
    """Each client learns, per element of its top layers, how much of the global model to adopt.

    A client starts from local + W ⊙ (global − local), and is evaluated with that model. W is 1 in
    the lower layers. In the top layers it is learned within [0, 1], at first until convergence and
    then for one epoch per round.

    Deviations: the first training of W stops when an epoch lowers the loss by less than 0.1%, or
    after 50 epochs. Buffers start from the global model's, and learning W updates them.
    """

    key = "fedala"
    paper = "Zhang et al. 2023, arXiv:2212.01197"
    mechanism = "personalized aggregation"
    sends = "model"
    uploads = ("model",)
    personalized = True

    layers: int = Field(1, ge=1)
    """Number of top layers that are aggregated adaptively, counted from the output layer."""
    eta: float = Field(1.0, gt=0, allow_inf_nan=False)
    """Learning rate of the aggregation weights."""
    sample_fraction: float = Field(0.8, gt=0, le=1)
    """Fraction of the client's samples on which the aggregation weights are learned."""

    def search_space(self, run: object) -> dict[str, object]:
        """Search the number of layers and the weights' learning rate."""
        return {"layers": [1, 2, 3], "eta": "0.1..10:log"}

    def check_model(self, server: fs.Server) -> None:
        """Reject a model without an output layer."""
        self.top(server.model)  # `fs.output_layer` raises the error.

    def top(self, model: nn.Module) -> dict[str, Tensor]:
        """Return the trainable parameters of the top layers, by name."""
        layers = [
            layer
            for layer in model.modules()
            if any(p.requires_grad for p in layer.parameters(recurse=False))
        ]
        head = fs.output_layer(model)
        # A model may define its head first. This stable sort moves the head to the end.
        layers.sort(key=lambda layer: layer is head)
        top_layers = layers[-self.layers :]
        chosen = {p for layer in top_layers for p in layer.parameters(recurse=False)}
        return {
            name: p.detach()
            for name, p in model.named_parameters()
            if p in chosen and p.requires_grad
        }

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train from the adaptively aggregated model, and keep its top layers."""
        # `eval_model` updates W in `client.state`. That change lasts when it is made here, but
        # fedscale discards it when it calls `eval_model` for an evaluation.
        model = self.eval_model(client, message)
        client.train(model)
        client.state["local"] = self.top(model)
        return {"model": model.state_dict()}

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Update W, and return the model that it aggregates."""
        model = client.model
        state = client.state
        if "local" not in state:  # The client has not trained yet.
            return model
        # The following dicts map the names of the top layers' parameters to tensors.
        local = state["local"]
        received = self.top(model)  # `client.model` starts with the global weights.
        is_first_time = "W" not in state
        max_epochs = 50 if is_first_time else 1
        W = state.setdefault("W", {name: torch.ones_like(value) for name, value in local.items()})

        def aggregated() -> dict[str, Tensor]:
            """Return local + W ⊙ (received − local), which is differentiable with respect to W."""
            return {name: local[name].lerp(received[name], W[name].requires_grad_()) for name in W}

        # Learn W by projected gradient descent on a random subset of the client's samples.
        sample_size = math.ceil(self.sample_fraction * client.num_samples)
        sample = torch.randperm(client.num_samples)[:sample_size].tolist()
        previous_loss = math.inf
        for _ in range(max_epochs):
            epoch_loss = torch.zeros((), device=client.device)
            for x, y in client.loader(shuffle=False, indices=sample):
                # `predict` runs the model with these tensors in place of its own top layers.
                loss = client.loss(client.predict(model, x, weights=aggregated()), y)
                grads = torch.autograd.grad(loss, list(W.values()), materialize_grads=True)
                for name, grad in zip(W, grads, strict=True):
                    W[name] = (W[name].detach() - self.eta * grad).clamp(0, 1)
                epoch_loss += loss.detach()
            has_converged = epoch_loss.item() > 0.999 * previous_loss  # It fell by less than 0.1%.
            if has_converged:
                break
            previous_loss = epoch_loss.item()
        model.load_state_dict(aggregated(), strict=False)  # The lower layers stay global.
        return model
