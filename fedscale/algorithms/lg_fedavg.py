"""LG-FedAvg: local representations with a global classifier."""

from collections.abc import Collection
from typing import Any, ClassVar

from pydantic import Field
from torch import nn

import fedscale as fs


class LGFedAvg(fs.Algorithm):
    """FedAvg of the output layer, while each client keeps its own body.

    Deviations: the global part is the output layer alone. The paper first runs FedAvg until it
    reaches a target accuracy; here, that phase has a fixed length, by default 0. The paper's
    ensemble of all local models for new clients is not included.
    """

    key = "lg_fedavg"
    paper = "Liang et al. 2020, arXiv:2001.01523"
    mechanism = "private layers"
    sends = "output layer"
    uploads = ("model",)
    personalized = True
    # With this flag, fedscale warns if some client is never sampled and so stays untrained.
    _has_private_weights: ClassVar[bool] = True

    fedavg_fraction: float = Field(0.0, ge=0, lt=1)
    """Fraction of the rounds, at the start, in which the whole model is averaged."""

    def search_space(self, run: object) -> dict[str, object]:
        """Search the length of the FedAvg phase."""
        return {"fedavg_fraction": [0.0, 0.25, 0.5, 0.75]}

    def check_model(self, server: fs.Server) -> None:
        """Reject a model that cannot be split."""
        fs.body_and_head(server.model)

    def _not_downloaded(self, client: fs.Client) -> Collection[str]:
        """Return the state dict keys that the server need not send to `client`.

        These are the body's keys, unless FedAvg has trained the server's body and the client does
        not have its own yet.
        """
        # `total_steps` is the run's number of communication rounds.
        has_fedavg_phase = self.fedavg_fraction * client.config.total_steps >= 1
        needs_server_body = has_fedavg_phase and "body" not in client.state
        if needs_server_body:
            return ()
        body, _ = fs.body_and_head(client.model)
        return body

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train both parts together; after the FedAvg phase, keep the body and upload the head."""
        model = self.eval_model(client, message)  # Training starts from the same combined model.
        client.train(model)
        in_fedavg_phase = client.round <= self.fedavg_fraction * client.config.total_steps
        if in_fedavg_phase:
            return {"model": model.state_dict()}
        body, head = fs.body_and_head(model)
        client.state["body"] = body
        return {"model": head}

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Put the received head on the client's body."""
        # `client.model` already has the received weights. `client.state` lasts across rounds,
        # and has no body until the client has trained after the FedAvg phase.
        client.model.load_state_dict(client.state.get("body", {}), strict=False)
        return client.model
