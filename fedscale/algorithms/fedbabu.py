"""FedBABU: body aggregation and body update, followed by fine-tuning."""

from collections.abc import Collection, Mapping
from typing import Any

from pydantic import Field
from torch import nn

import fedscale as fs


class FedBABU(fs.Algorithm):
    """FedAvg of the body under a fixed random head, with fine-tuning before evaluation.

    Deviations: fine-tuning uses the clients' optimizer, and `local.steps` limits it too.
    """

    key = "fedbabu"
    paper = "Oh et al. 2022, arXiv:2106.06042"
    mechanism = "meta-learning"
    sends = "body"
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

    def check_model(self, server: fs.Server) -> None:
        """Reject a model that cannot be split."""
        fs.body_and_head(server.model)

    def initialize(self, server: fs.Server) -> None:
        """Randomize a head that starts at zero, because it would pass no gradient to the body."""
        _, head = fs.body_and_head(server.model)
        for value in head.values():
            if value.ndim > 1 and not value.any():
                nn.init.xavier_uniform_(value)

    def _not_downloaded(self, client: fs.Client) -> Collection[str]:
        """Return the state dict keys that the server need not send: the head never changes."""
        _, head = fs.body_and_head(client.model)
        return head

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train and upload only the body."""
        body, _ = fs.body_and_head(client.model)
        client.train(client.model, parameters=body.values())
        trained_body, _ = fs.body_and_head(client.model)
        return {"model": trained_body}

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Fine-tune the body and the head."""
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
