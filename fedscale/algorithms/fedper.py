"""FedPer: shared base layers with a personal output layer."""

from collections.abc import Collection
from typing import Any, ClassVar

from torch import nn

import fedscale as fs


class FedPer(fs.Algorithm):
    """FedAvg of the body, while each client keeps its own output layer.

    Deviations: there is one personalization layer, and all clients initialize it identically.
    """

    key = "fedper"
    paper = "Arivazhagan et al. 2019, arXiv:1912.00818"
    mechanism = "private layers"
    sends = "body"
    uploads = ("model",)
    personalized = True
    # With this flag, fedscale warns if some client is never sampled and so stays untrained.
    _has_private_weights: ClassVar[bool] = True

    def check_model(self, server: fs.Server) -> None:
        """Reject a model that cannot be split."""
        # `body_and_head` splits the state dict into the output layer (the head) and the rest (the
        # body). It raises a ValueError if either part has no trainable parameters.
        fs.body_and_head(server.model)

    def _not_downloaded(self, client: fs.Client) -> Collection[str]:
        """Return the state dict keys that the server need not send: the head is private."""
        _, head = fs.body_and_head(client.model)
        return head

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train both parts together; keep the head and upload the body."""
        # Training starts from the same model with which the client is evaluated.
        model = self.eval_model(client, message)
        client.train(model)
        body, head = fs.body_and_head(model)
        client.state["head"] = head
        return {"model": body}

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Put the client's head on the received body."""
        # fedscale has already loaded the received weights from `message` into `client.model`. A
        # client that has not trained yet has no stored head, and so keeps the initial one.
        client.model.load_state_dict(client.state.get("head", {}), strict=False)
        return client.model
