"""FedAvg with local fine-tuning, the simplest personalized method."""

from collections.abc import Mapping
from typing import Any

from pydantic import Field
from torch import nn

import fedscale as fs


class FedAvgFT(fs.Algorithm):
    """FedAvg, with local fine-tuning of the global model before evaluation.

    Fine-tuning does not affect training, so the global model is FedAvg's.

    Deviations: fine-tuning uses the clients' optimizer, and `local.steps` limits it too.
    """

    key = "fedavg_ft"
    paper = "Wang et al. 2019, arXiv:1910.10252"
    mechanism = "meta-learning"
    sends = "model"
    uploads = ("model",)
    personalized = True

    finetune_epochs: int = Field(5, ge=0)
    """Epochs for which each client fine-tunes the whole model before it is evaluated."""
    finetune_lr: float = Field(0.0, ge=0, allow_inf_nan=False)
    """Learning rate of fine-tuning; 0 uses the clients' rates."""
    restart_lr: bool = False
    """Without `finetune_lr`, fine-tune at the clients' undecayed rates instead of the current
    round's. The default is true if these rates decay."""

    def _run_defaults(self, parts: Mapping[str, Any]) -> dict[str, object]:
        """Restart a decaying rate, at whose last value the clients would barely fine-tune."""
        local = parts["local"]
        decays = local.lr_schedule != "constant" or local.decay < 1
        return {"restart_lr": decays and not self.finetune_lr}

    def search_space(self, run: object) -> dict[str, object]:
        """Search the length of fine-tuning."""
        return {"finetune_epochs": [1, 2, 5, 10]}

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Fine-tune the received model."""
        groups: list[dict[str, Any]] = []
        for name, parameter in client.model.named_parameters():
            group: dict[str, Any] = {"params": [parameter]}
            if self.finetune_lr:
                group["lr"] = self.finetune_lr
            elif self.restart_lr:
                group["lr"] = client.config.local.rate(name.rpartition(".")[2], round=1)
            groups.append(group)
        client.train(client.model, parameters=groups, epochs=self.finetune_epochs)
        return client.model
