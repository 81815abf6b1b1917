"""FedRep: a shared representation, trained in alternation with personal heads."""

from collections.abc import Collection, Mapping
from typing import Any, ClassVar

from pydantic import Field
from torch import nn

import fedscale as fs

_MIN_REFIT_EPOCHS = 10
"""The shortest final fit of a head in the authors' code."""


class FedRep(fs.Algorithm):
    """Each client fits its own output layer first, and then trains the shared body.

    The body is trained for `local.epochs`, and `local.steps` limits each of the two phases.

    Deviations: the head is the output layer alone. The bodies are weighted as in FedAvg;
    `regime.average=uniform` gives the paper's plain mean. The authors' code ends with a round in
    which every client fits its head; here, that is `refit_before_eval`, without which a client's
    head dates from its last round.
    """

    key = "fedrep"
    paper = "Collins et al. 2021, arXiv:2102.07078"
    mechanism = "private layers"
    sends = "body"
    uploads = ("model",)
    personalized = True
    # With this flag, fedscale warns if some client is never sampled and so stays untrained.
    _has_private_weights: ClassVar[bool] = True

    head_epochs: int = Field(10, ge=1)
    """Epochs per round in which only the personal head is trained."""
    refit_before_eval: bool = False
    """Fit each head to the current body before evaluation, for `head_epochs` but at least 10.
    The default is true unless all clients train in every round."""

    def _run_defaults(self, parts: Mapping[str, Any]) -> dict[str, object]:
        """Refit if clients can miss rounds, which leaves their personal models outdated."""
        all_train = "all clients" in parts["regime"].offers and parts.get("devices") is None
        return {"refit_before_eval": not all_train}

    def search_space(self, run: object) -> dict[str, object]:
        """Search the length of the head's phase."""
        return {"head_epochs": [1, 3, 10]}

    def check_model(self, server: fs.Server) -> None:
        """Reject a model that cannot be split."""
        fs.body_and_head(server.model)

    def _not_downloaded(self, client: fs.Client) -> Collection[str]:
        """Return the state dict keys that the server need not send: the head is private."""
        _, head = fs.body_and_head(client.model)
        return head

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train the head on the received body, then the body under the new head."""
        # Without a refit, training starts from the model with which the client is evaluated.
        model = _load_head(client) if self.refit_before_eval else self.eval_model(client, message)
        body, head = fs.body_and_head(model)
        client.train(model, parameters=head.values(), epochs=self.head_epochs)
        client.train(model, parameters=body.values())
        # Split the model again, in case training has replaced a buffer with a new tensor.
        body, head = fs.body_and_head(model)
        client.state["head"] = head
        return {"model": body}

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Put the client's head on the received body."""
        model = _load_head(client)
        if self.refit_before_eval:
            _, head = fs.body_and_head(model)
            epochs = max(self.head_epochs, _MIN_REFIT_EPOCHS)
            client.train(model, parameters=head.values(), epochs=epochs)
        return model


def _load_head(client: fs.Client) -> nn.Module:
    client.model.load_state_dict(client.state.get("head", {}), strict=False)
    return client.model
