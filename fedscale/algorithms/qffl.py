"""q-FFL: clients with a high loss get more weight, which makes accuracy more uniform."""

from typing import Any

import torch
from pydantic import Field

import fedscale as fs


class QFFL(fs.Algorithm):
    """Fair federated learning with q-FedAvg, which weights clients by a power of their loss.

    The objective is Σ pᵢ Fᵢ^(q+1) / (q + 1). Client i reports its loss Fᵢ at the global model and
    its change Δᵢ. The server adds Σ pᵢ Fᵢ^q Δᵢ / Σ pᵢ (Fᵢ^q + q Fᵢ^(q−1) ‖Δᵢ‖² / η) to the model,
    where η is the local learning rate. A larger q trades mean accuracy and speed for fairness, so
    judge it by `accuracy_worst_tenth` under `data.local_test`.

    Deviations: clients are sampled uniformly and weighted by pᵢ, whereas the paper samples them in
    proportion to pᵢ. They send the model and Fᵢ, from which the server computes the paper's two
    uploads. Buffers, such as BatchNorm statistics, are averaged as in FedAvg.
    """

    key = "qffl"
    paper = "Li et al. 2020, arXiv:1905.10497"
    mechanism = "weighting"
    sends = "model, loss"
    uploads = ("model", "loss")
    needs = frozenset({"server"})

    q: float = Field(0.1, ge=0, allow_inf_nan=False)
    """Exponent q of the losses; 0 gives FedAvg."""

    def search_space(self, run: Any) -> dict[str, object]:
        """Return the range of the exponent."""
        return {"q": "0.001..5:log"}

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Measure the received model's loss on all training samples, then train."""
        model = client.model.eval()
        batches = client.loader(shuffle=False, augment=False)
        with torch.no_grad():
            total = sum(len(y) * client.loss(client.predict(model, x), y) for x, y in batches)
        client.train(model)
        return {"model": model.state_dict(), "loss": float(total) / client.num_samples}

    @torch.no_grad()
    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Scale each change by its share of the step, then apply the run's aggregation rule."""
        global_params = {name: w for name, w in server.model.named_parameters() if w.requires_grad}
        # The lower bounds keep a zero loss or learning rate out of the denominators.
        losses = [max(update["loss"], 1e-10) for update in updates]
        eta = max(server.lr, 1e-12)  # `server.lr` is the clients' learning rate in this round.
        # Fᵢ^q, divided by its maximum to avoid overflow. This factor cancels in the server's step.
        powers = [(loss / max(losses)) ** self.q for loss in losses]

        # The denominator is Σ pᵢ Fᵢ^q (1 + q ‖Δᵢ‖² / (Fᵢ η)), and `update.weight` is pᵢ.
        denominator = 0.0
        for update, loss, power in zip(updates, losses, powers, strict=True):
            deltas = (update["model"][name] - w for name, w in global_params.items())
            squared_norm = float(sum(delta.double().square().sum() for delta in deltas))
            ratio = squared_norm / (loss * eta)
            denominator += update.weight * power * (1 + self.q * ratio)

        # Each client's model w + Δᵢ becomes w + Δᵢ Fᵢ^q / denominator. The default aggregation then
        # averages these with the weights pᵢ, which gives the step of q-FedAvg.
        # A tied weight occurs in the state dict under each of its names, so duplicates are kept.
        for name, w in server.model.named_parameters(remove_duplicate=False):
            if not w.requires_grad:
                continue
            for update, power in zip(updates, powers, strict=True):
                update["model"][name] = w.lerp(update["model"][name], power / denominator)
        super().aggregate(server, updates)
