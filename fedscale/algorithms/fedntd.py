"""FedNTD: not-true distillation, which preserves the global model's knowledge of other classes."""

import copy
from typing import Any

import numpy as np
import torch
import torch.nn.functional as F
from pydantic import Field
from torch import Tensor, nn

import fedscale as fs


class FedNTD(fs.Algorithm):
    """FedAvg with distillation from the global model on the classes other than the label.

    The loss adds β KL(global ‖ local) between the softmax distributions of the not-true logits.

    Deviations: none. As in the paper's equations, the term is not multiplied by the squared
    temperature. PFLlib's version does multiply it, so multiply a β from there by that factor.
    """

    key = "fedntd"
    paper = "Lee et al. 2022, arXiv:2106.03097"
    mechanism = "local loss"
    sends = "model"
    uploads = ("model",)
    needs = frozenset({"classes"})

    beta: float = Field(1.0, ge=0, allow_inf_nan=False)
    """Weight of the not-true distillation loss."""
    temperature: float = Field(1.0, gt=0, allow_inf_nan=False)
    """Softmax temperature of the distillation."""

    def check(self, run: Any) -> None:
        """Reject a batch transform, whose targets may be mixtures of classes."""
        if run.batch_transform:
            raise ValueError(
                f"{self.as_setting}: the loss leaves out each sample's true class, but a batch "
                "transform may mix classes; set batch_transform.name=none"
            )

    def search_space(self, run: object) -> dict[str, object]:
        """Search the loss weight and the temperature."""
        return {"beta": "0.1..10:log", "temperature": "1..4:log"}

    def check_labels(self, run: object, labels: np.ndarray) -> None:
        """Reject two classes, for which the distillation loss is always zero."""
        # `labels` holds the sample counts, (clients, classes).
        if labels.shape[1] < 3:
            raise ValueError(f"{self.as_setting}: needs at least 3 classes; use fedavg for 2")

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train with the received model as the teacher."""
        teacher = copy.deepcopy(client.model).eval()
        # Adding 1, …, C − 1 to a label, modulo the C classes, gives all other classes.
        shifts = torch.arange(1, client.num_classes, device=client.device)

        def not_true(logits: Tensor, y: Tensor) -> Tensor:
            """Return the log-probabilities among all classes but the true one."""
            others = (y[:, None] + shifts) % client.num_classes
            return (logits.gather(1, others) / self.temperature).log_softmax(1)

        def loss(model: nn.Module, x: Any, y: Tensor) -> Tensor:
            logits = client.predict(model, x)
            with torch.no_grad():
                target = not_true(client.predict(teacher, x), y)
            kl = F.kl_div(not_true(logits, y), target, reduction="batchmean", log_target=True)
            return client.loss(logits, y) + self.beta * kl

        client.train(client.model, loss)
        return {"model": client.model.state_dict()}
