"""FedNova: normalized averaging, which removes the bias of unequal numbers of local steps."""

from typing import Any

import torch

import fedscale as fs


class FedNova(fs.Algorithm):
    """FedAvg with each update normalized by its number of local steps.

    Client i's change Δᵢ is a weighted sum of gradients, whose weights add up to aᵢ. The server adds
    τ Σ pᵢ Δᵢ / aᵢ to the model, where pᵢ is the aggregation weight and τ = Σ pᵢ aᵢ.

    Deviations: the local solver is SGD with or without momentum; the proximal variant is not
    included. Buffers, such as BatchNorm statistics, are averaged as in FedAvg.
    """

    key = "fednova"
    paper = "Wang et al. 2020, arXiv:2007.07481"
    mechanism = "update correction"
    sends = "model, number of steps"
    uploads = ("model", "steps")
    # "mean gradients" requires an optimizer whose change is a weighted sum of gradients.
    needs = frozenset({"server", "mean gradients"})

    def client_update(self, client: fs.Client, message: dict[str, Any]) -> dict[str, Any]:
        """Train, and report aᵢ. With momentum ρ, a gradient that acts k times counts Σⱼ ρʲ."""
        steps = client.train(client.model).steps
        # With ordinary momentum, this is Σₖ (1 − ρᵏ) / (1 − ρ) for k = 1, …, steps.
        effective = float(client.config.optimizer.effective_steps(steps))
        return {"model": client.model.state_dict(), "steps": effective}

    @torch.no_grad()
    def aggregate(self, server: fs.Server, updates: list[fs.Update]) -> None:
        """Rescale every change to τ steps, then apply the run's aggregation rule."""
        tau = sum(update.weight * update["steps"] for update in updates)
        # A tied weight occurs in the state dict under each of its names.
        for name, start in server.model.named_parameters(remove_duplicate=False):
            if not start.requires_grad:
                continue
            for update in updates:
                update["model"][name] = start.lerp(update["model"][name], tau / update["steps"])
        super().aggregate(server, updates)
