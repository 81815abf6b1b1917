"""FedSAM: FedAvg with sharpness-aware minimization (SAM) as the local optimizer."""

from typing import Any

import torch
from pydantic import Field
from torch import Tensor, nn

import fedscale as fs


class FedSAM(fs.Algorithm):
    """FedAvg in which clients seek flat minima by sharpness-aware minimization.

    Each local step uses the gradient at w + ρ g / ‖g‖, where g is the gradient at the weights w on
    the same mini-batch.

    Deviations: BatchNorm's running statistics and the training loss come from the unperturbed
    weights. The models are weighted as in FedAvg; `regime.average=uniform` gives the paper's plain
    mean. MoFedSAM, the variant with global momentum, is not included.
    """

    key = "fedsam"
    paper = "Qu et al. 2022, arXiv:2206.02618"
    mechanism = "local loss"
    sends = "model"
    uploads = ("model",)

    rho: float = Field(0.05, ge=0, allow_inf_nan=False)
    """Radius ρ of the weight perturbation."""

    def search_space(self, run: Any) -> dict[str, object]:
        """Return the range of the perturbation's radius."""
        return {"rho": "0.005..0.5:log"}

    def check(self, run: Any) -> None:
        """Reject an optimizer that would perturb the weights a second time."""
        if run.optimizer.key == "sam":
            raise ValueError(
                f"{self.as_setting}: the method perturbs the weights itself; use optimizer.name=sgd"
            )

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train with the gradients at the perturbed weights.

        For small models, the engine takes the same steps for many clients at once. A copy of this
        file, or an override of this method, always runs as it is written.
        """

        def loss(model: nn.Module, x: Any, y: Tensor) -> Tensor:
            w = {name: value for name, value in model.named_parameters() if value.requires_grad}
            plain = client.loss(client.predict(model, x), y)
            grads = torch.autograd.grad(plain, list(w.values()), materialize_grads=True)
            norm = torch.stack([g.norm() for g in grads]).norm()
            step = self.rho / (norm + 1e-12)
            weights = {name: w[name] + step * g for name, g in zip(w, grads, strict=True)}
            # With copies of the buffers, the second pass leaves BatchNorm's statistics unchanged.
            weights |= {name: buffer.clone() for name, buffer in model.named_buffers()}
            perturbed = client.loss(client.predict(model, x, weights), y)
            # Only the plain loss is reported; `perturbed` contributes its gradient.
            return plain.detach() + (perturbed - perturbed.detach())

        client.train(client.model, loss)
        return {"model": client.model.state_dict()}
