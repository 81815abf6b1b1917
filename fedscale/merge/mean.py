"""Weighted averaging of client models, and its exact variant for LoRA adapters (FedEx-LoRA)."""

from __future__ import annotations

from typing import ClassVar

from fedscale.lazy import torch
from fedscale.merge.base import Merge
from fedscale.part import Clients, Near, RunSettings, Step
from fedscale.payload import BUFFERS, Payload, mean_merge

LORA, RESIDUAL, SHARED_RESIDUAL = "lora.", f"{BUFFERS}.lora.", f"{BUFFERS}.alike.lora."
"""The prefixes of LoRA's factors, of per-client residuals that are added to the frozen weights, and
of residuals that all clients share and therefore do not send."""


class Mean(Merge):
    """Aggregate all parameters by the weighted mean."""

    key: ClassVar[str] = "mean"


class Products(Merge):
    """Aggregate LoRA exactly, by the weighted mean of the products b·a (FedEx-LoRA).

    The mean of the products is not the product of the means (Singhal et al., arXiv:2410.09432).
    The factors are averaged as usual; the residual is added to the frozen weights. With a server,
    clients send nothing extra; in gossip, they also send their accumulated residuals.
    """

    key: ClassVar[str] = "products"

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError if the model has no LoRA adapters to aggregate."""
        if "lora" not in run.backbone.offers:
            raise ValueError(
                f"{self.as_setting}: this rule aggregates LoRA factors, so it needs "
                "backbone.train=lora with a custom, timm or Hugging Face model; set that, or use "
                "merge.name=mean"
            )

    def initial(self, me: Clients) -> Payload:
        """Return a zero FedEx-LoRA correction for each frozen weight that has a LoRA adapter.

        The correction accumulates the error of averaging the LoRA factors b and a separately.
        """
        prefix = SHARED_RESIDUAL if me.run.regime.server else RESIDUAL
        changes = Payload()
        for name in _weights(me.payload):
            b, a = (me.payload[f"{LORA}{name}.{half}"] for half in "ba")
            changes[f"{prefix}{name}"] = a.new_zeros(len(b), b.shape[1], *a.shape[2:])
        return changes

    def not_sent(self, step: Step) -> tuple[str, ...]:
        """Return the name prefixes of the tensors that clients do not send.

        With a server, FedEx-LoRA's weight corrections are equal on all clients and are not
        uploaded.
        """
        return (*super().not_sent(step), SHARED_RESIDUAL)

    def merge(self, near: Near) -> Payload:
        """Return the updated FedEx-LoRA corrections to the frozen weights.

        Each aggregation adds mean(b·a) − mean(b)·mean(a), where b and a are the senders' LoRA
        factors.
        """
        changes, alone = Payload(), (near.weights != 0).sum(1) == 1
        for name in _weights(near.payload):
            prefix = SHARED_RESIDUAL if f"{SHARED_RESIDUAL}{name}" in near.payload else RESIDUAL
            b, a = (near.received[f"{LORA}{name}.{half}"] for half in "ba")
            before = near.payload[f"{prefix}{name}"]
            if prefix == RESIDUAL:
                before = mean_merge(near.weights, near.received[f"{prefix}{name}"])
            means = torch.bmm(*(mean_merge(near.weights, x.flatten(2)) for x in (b, a)))
            residual = _mean_of_products(near.weights, b, a.flatten(2)) - means
            residual[alone.to(residual.device)] = 0  # A single sender leaves no residual.
            changes[f"{prefix}{name}"] = before + residual.view(before.shape)
        return changes


def _weights(payload: Payload) -> list[str]:
    """Return the names of the frozen weight matrices that have a LoRA adapter."""
    return [name[len(LORA) : -2] for name in payload if name.startswith(LORA) and name[-2:] == ".b"]


def _mean_of_products(weights: torch.Tensor, b: torch.Tensor, a: torch.Tensor) -> torch.Tensor:
    """Return each receiver's weighted mean of the senders' LoRA products b·a.

    For C receivers and M senders, `weights` is (C, M), `b` is (M, out, rank), `a` is (M, rank, in),
    and the result is (C, out, in).

    The senders' factors are concatenated, so that one matrix product computes the sum.
    """
    different, which = weights.unique(dim=0, return_inverse=True)
    products = []
    for row in different:
        senders = row.nonzero()[:, 0]
        scaled = b[senders] * row[senders].to(b).view(-1, 1, 1)
        products.append(scaled.transpose(0, 1).flatten(1) @ a[senders].flatten(0, 1))
    return torch.stack(products)[which]
