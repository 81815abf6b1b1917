"""pFedMe: personalized federated learning with Moreau envelopes."""

import copy
from collections.abc import Mapping
from typing import Any

import torch
from pydantic import Field
from torch import Tensor, nn

import fedscale as fs


class PFedMe(fs.Algorithm):
    """Personal models as proximal points of the global model, which follows them.

    For each mini-batch, a client approximates θ = argmin f(θ) + λ/2 ‖θ − w‖² by gradient descent,
    and then takes one step on w with the gradient λ (w − θ). Its personal model is the last θ. The
    paper's server step size β is `server.lr`.

    Deviations: only the sampled clients train, whereas the paper trains all and averages a sample.
    `refit_before_eval` scores the personal models that the paper's next round would give.
    The models are weighted as in FedAvg; `regime.average=uniform` gives the paper's plain mean.
    Weight decay acts on w, whereas the authors' code applies it to θ.
    """

    key = "pfedme"
    paper = "Dinh et al. 2020, arXiv:2006.08848"
    mechanism = "meta-learning"
    sends = "model"
    uploads = ("model",)
    personalized = True

    lam: float = Field(15.0, gt=0, allow_inf_nan=False)
    """Strength of the coupling between the personal and the global model."""
    inner_steps: int = Field(5, ge=1)
    """Gradient steps on the personal model per mini-batch."""
    personal_lr: float = Field(0.01, gt=0, allow_inf_nan=False)
    """Size of the personal model's steps; they diverge if it exceeds 2 / `lam`."""
    refit_before_eval: bool = False
    """Compute each client's personal model from the current global model before evaluation.
    The default is true unless all clients train in every round."""

    def _run_defaults(self, parts: Mapping[str, Any]) -> dict[str, object]:
        """Refit if clients can miss rounds, which leaves their personal models outdated."""
        all_train = "all clients" in parts["regime"].offers and parts.get("devices") is None
        return {"refit_before_eval": not all_train}

    def search_space(self, run: object) -> dict[str, object]:
        """Search the coupling and the inner step size, with a product below 2."""
        return {"lam": "1..30:log", "personal_lr": "0.005..0.06:log"}

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train w on the Moreau envelope of the client's loss."""
        client.state["model"] = self._train_envelope(client).state_dict()
        return {"model": client.model.state_dict()}

    def _train_envelope(self, client: fs.Client) -> nn.Module:
        """Train `client.model`, which is w, and return the personal model θ."""
        w = {name: value for name, value in client.model.named_parameters() if value.requires_grad}
        theta = {name: value.detach().clone().requires_grad_() for name, value in w.items()}

        def envelope(model: nn.Module, x: Any, y: Tensor) -> Tensor:
            for _ in range(self.inner_steps):
                loss = client.loss(client.predict(model, x, theta), y)
                grads = torch.autograd.grad(loss, list(theta.values()), materialize_grads=True)
                with torch.no_grad():
                    for name, grad in zip(theta, grads, strict=True):
                        pull = self.lam * (theta[name] - w[name])
                        theta[name] -= self.personal_lr * (grad + pull)
            # With θ fixed, the gradient with respect to w is λ (w − θ).
            distance = sum((w[name] - theta[name].detach()).square().sum() for name in w)
            return loss.detach() + self.lam / 2 * distance

        client.train(client.model, envelope)
        personal = copy.deepcopy(client.model)
        personal.load_state_dict(theta, strict=False)
        return personal

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Return the personal model, or the global one if the client has not trained yet."""
        if self.refit_before_eval:
            return self._train_envelope(client)
        client.model.load_state_dict(client.state.get("model", {}), strict=False)
        return client.model
