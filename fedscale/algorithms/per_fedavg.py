"""Per-FedAvg: federated model-agnostic meta-learning (MAML)."""

from contextlib import nullcontext
from itertools import chain, islice, repeat
from typing import Any

import torch
from pydantic import Field
from torch import Tensor, nn
from torch.nn.attention import SDPBackend, sdpa_kernel

import fedscale as fs


class PerFedAvg(fs.Algorithm):
    """Meta-learning of a global model that one gradient step adapts to each client.

    Clients minimize f(w − α ∇f(w)), with separate mini-batches for the inner and the outer
    gradient. The outer step size, β in the paper, is `local.lr`.

    Deviations: the second-order variant differentiates through the inner step, so its Hessian is
    exact and uses the inner batch instead of a third one. The models are weighted as in FedAvg;
    `regime.average=uniform` gives the paper's plain mean.
    """

    key = "per_fedavg"
    paper = "Fallah et al. 2020, arXiv:2002.07948"
    mechanism = "meta-learning"
    sends = "model"
    uploads = ("model",)
    personalized = True

    alpha: float = Field(0.01, gt=0, allow_inf_nan=False)
    """Size of the adaptation step, in training and before evaluation."""
    second_order: bool = False
    """Include the Hessian term of the meta-gradient instead of the first-order approximation."""

    def search_space(self, run: object) -> dict[str, object]:
        """Search the size of the adaptation step."""
        return {"alpha": "0.003..0.3:log"}

    def check(self, run: Any) -> None:
        """Reject second derivatives with a prompt pool, whose loss term they would count twice."""
        if self.second_order and run.prompts and run.prompts.selects[0]:
            raise ValueError(
                f"{self.as_setting}: the loss of a prompt pool has no second derivatives; set "
                "algorithm.second_order=false"
            )

    def adapted(self, client: fs.Client, x: Any, y: Tensor, graph: bool) -> dict[str, Tensor]:
        """Return w − α ∇f(w) for one batch; `graph` keeps the gradient differentiable."""
        w = {name: value for name, value in client.model.named_parameters() if value.requires_grad}
        # The fused attention kernels have no second derivatives.
        with sdpa_kernel(SDPBackend.MATH) if graph else nullcontext():
            loss = client.loss(client.predict(client.model, x), y)
        grads = torch.autograd.grad(loss, [*w.values()], create_graph=graph, materialize_grads=True)
        return {name: w[name] - self.alpha * grad for name, grad in zip(w, grads, strict=True)}

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train on the loss of the adapted model."""
        inner_batches = chain.from_iterable(repeat(client.loader()))

        def loss(model: nn.Module, x: Any, y: Tensor) -> Tensor:
            inner_x, inner_y = next(inner_batches)
            weights = self.adapted(client, inner_x, inner_y, graph=self.second_order)
            return client.loss(client.predict(model, x, weights), y)

        client.train(client.model, loss)
        return {"model": client.model.state_dict()}

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Adapt the received model with one step on one batch."""
        for x, y in islice(client.loader(), 1):
            client.model.load_state_dict(self.adapted(client, x, y, graph=False), strict=False)
        return client.model
