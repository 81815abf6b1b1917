"""The baseline of personalized methods: every client trains alone."""

import math
from collections.abc import Mapping
from typing import Any, ClassVar

from torch import nn

import fedscale as fs


class LocalOnly(fs.Algorithm):
    """Every client trains its own model over several rounds, without communication.

    A client trains only in the rounds for which it is sampled, so that it takes as many steps as
    under the methods that it is compared with. `regime.participation=1` trains it in every round.
    """

    key = "local_only"
    mechanism = "private layers"
    sends = "nothing"
    uploads = ()
    personalized = True
    # With this flag, fedscale warns if some client is never sampled and so stays untrained.
    _has_private_weights: ClassVar[bool] = True

    own_best_round: bool = False
    """Score each client's model of the round that was best for that client. The default is true
    with early stopping."""

    def _run_defaults(self, parts: Mapping[str, Any]) -> dict[str, object]:
        """Let each client choose its round if it has validation samples."""
        return {"own_best_round": parts.get("early_stopping") is not None}

    def check(self, run: Any) -> None:
        """Require the validation samples on which a client chooses its round."""
        super().check(run)
        if self.own_best_round and not run.early_stopping:
            raise ValueError(
                "algorithm.own_best_round: the clients have no validation samples; set "
                "early_stopping.patience"
            )

    def search_space(self, run: object) -> dict[str, object]:
        """Search nothing, because `own_best_round` is a choice of procedure."""
        return {}

    def broadcast(self, server: fs.Server, client_id: int) -> dict[str, Any]:
        """Send nothing. All clients start from the run's initial weights."""
        return {}

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Continue to train the client's own model."""
        model = _load(client, "model") if self.own_best_round else self.eval_model(client, message)
        client.train(model)
        client.state["model"] = model.state_dict()
        if self.own_best_round:
            _keep_if_best(client, model)
        return {}

    def eval_model(self, client: fs.Client, message: dict[str, Any]) -> nn.Module:
        """Return the client's own model."""
        return _load(client, "best_model" if self.own_best_round else "model")


def _load(client: fs.Client, entry: str) -> nn.Module:
    client.model.load_state_dict(client.state.get(entry, {}), strict=False)
    return client.model


def _keep_if_best(client: fs.Client, model: nn.Module) -> None:
    value = client.validation_score(model)
    breaks_ties = client.config.early_stopping.tie_break == "loss"
    negated_loss = client.validation_score(model, use_loss=True) if breaks_ties else 0.0
    best = client.state.get("best_value")
    if best is None or (value, negated_loss) > (best, client.state.get("best_negated_loss", 0.0)):
        client.state["best_model"] = {key: kept.clone() for key, kept in model.state_dict().items()}
        if math.isfinite(value) and math.isfinite(negated_loss):
            client.state["best_value"] = value
            if breaks_ties:
                client.state["best_negated_loss"] = negated_loss
