"""Weighted averaging of client models, and its exact variant for LoRA adapters (FedEx-LoRA).

A `Payload` is a dict of tensors with a row per client. The engine calls the static methods of
`Mean`: `_accumulate` and `_total` for a server, and `_mix` or `_mix_rows` for gossip. Mixing
`weights` are (receivers, senders). In a `neighbourhood`, `received` has the senders' tensors, and
`payload` the receivers' own.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import lru_cache, reduce
from operator import add
from typing import Any, ClassVar

import numpy as np

from fedscale.lazy import torch
from fedscale.merge.base import Merge
from fedscale.part import Clients, Near, RunSettings, Step
from fedscale.payload import BUFFERS, SENT, Payload, mean_merge

LORA = "lora."
"""The prefix of LoRA's factors."""
RESIDUAL = f"{BUFFERS}.lora."
"""The prefix of per-client residuals that are added to the frozen weights."""
SHARED_RESIDUAL = f"{BUFFERS}.alike.lora."
"""The prefix of residuals that all clients share and therefore do not send."""
SEQUENTIAL_SUM = 128
"""Up to this many clients are added one by one, which makes the sum independent of chunking."""


class Mean(Merge):
    """Aggregate all parameters by the weighted mean.

    Its methods also average every tensor that another aggregation rule does not return.
    """

    key: ClassVar[str] = "mean"

    @staticmethod
    def _accumulate(
        sums: dict[str, torch.Tensor], models: Payload, weights: np.ndarray, exact: bool = False
    ) -> None:
        """Add Σ weight · model to a server's running `sums`, so that no model has to be kept.

        The sums use at least single precision. With `exact` they use double precision, so that the
        rounded mean does not depend on how the clients are split among workers.
        """
        precision = torch.float64 if exact else torch.float32
        if exact:  # The product of two single-precision numbers is exact in double precision.
            weights = weights.astype(np.float32)
        for name, values in models.items():
            _check_averageable(name, values)
            dtype = torch.promote_types(values.dtype, precision)
            if name not in sums:
                sums[name] = torch.zeros_like(values[:1], dtype=dtype)
            total = sums[name][0]
            if len(weights) > SEQUENTIAL_SUM:
                factors = torch.from_numpy(weights).to(total, non_blocking=True)
                total += torch.tensordot(factors, values.to(dtype), 1)
            else:
                for row, weight in zip(values, weights.tolist(), strict=True):
                    total.add_(row.to(dtype), alpha=weight)

    @staticmethod
    def _total(sums: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
        """Add the workers' running sums, as arrays or as tensors, to get the server's mean."""
        return {name: reduce(add, (partial_sum[name] for partial_sum in sums)) for name in sums[0]}

    @staticmethod
    def _mix(name: str, weights: torch.Tensor, received: torch.Tensor) -> torch.Tensor:
        """Return each receiver's weighted mean of one tensor of its senders, as in gossip."""
        _check_averageable(name, received)
        return mean_merge(weights, received)

    @staticmethod
    def _mix_rows(weights: torch.Tensor, received: torch.Tensor) -> torch.Tensor:
        """Compute `_mix` for a few senders per receiver, without reading the other senders' rows.

        `embedding_bag` adds weighted rows of a table in one pass. It is fastest for short rows, so
        each sender's tensor is cut into pieces, which become the rows of that table.
        """
        size = received.shape[1:].numel()
        matrix = weights.numpy()
        pieces = size // _piece_size(size)
        # `senders` and `factors` list each receiver's senders and their weights. These first values
        # are final if there is a single receiver, and all of its weights are non-zero.
        senders = np.arange(len(received))[None]
        factors = matrix.astype(np.float32)
        if len(matrix) > 1 or not factors.all():
            # List each receiver's senders with a non-zero weight first. Shorter lists are padded
            # with their first sender, at a weight of zero.
            count = np.count_nonzero(matrix, axis=1).max()
            senders = np.argsort(matrix == 0, axis=1, kind="stable")[:, :count]
            factors = np.take_along_axis(factors, senders, 1)
            senders = np.where(factors != 0, senders, senders[:, :1])
        # Piece p of sender s is the table's row s · pieces + p. `indices` is (receivers, pieces,
        # senders), so that each bag holds one piece of all of a receiver's senders.
        indices = senders[:, None] * pieces + np.arange(pieces)[:, None]
        mixed = torch.nn.functional.embedding_bag(
            torch.from_numpy(indices).flatten(0, 1),
            received.reshape(len(received) * pieces, -1),
            mode="sum",
            per_sample_weights=torch.from_numpy(factors.repeat(pieces, 0)),
        )
        return mixed.view(len(matrix), *received.shape[1:])


@lru_cache(1024)
def _piece_size(size: int) -> int:
    """Return the length of the equal pieces into which `_mix_rows` cuts a tensor."""
    # This is the largest divisor from 64 to 1024, or the whole size if there is none.
    return next((divisor for divisor in range(1024, 63, -1) if size % divisor == 0), size)


def _check_averageable(name: str, values: torch.Tensor) -> None:
    """Reject client state that is sent (prefix `SENT`) but is not a floating-point tensor."""
    if name.startswith(SENT) and not values.is_floating_point():
        raise TypeError(
            f"the client state {name} is {values.dtype} and is averaged; initialize it with 1.0, "
            "not 1, because averaging needs a floating-point tensor"
        )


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

    def initial(self, clients: Clients) -> Payload:
        """Return a zero FedEx-LoRA correction for each frozen weight that has a LoRA adapter.

        The correction accumulates the error of averaging the LoRA factors b and a separately.
        """
        prefix = SHARED_RESIDUAL if clients.run.regime.server else RESIDUAL
        changes = Payload()
        for matrix_name in _weights(clients.payload):
            b, a = (clients.payload[f"{LORA}{matrix_name}.{factor}"] for factor in "ba")
            # The residual has the shape of b·a: (clients, out, in, …).
            changes[f"{prefix}{matrix_name}"] = a.new_zeros(len(b), b.shape[1], *a.shape[2:])
        return changes

    def not_sent(self, step: Step) -> tuple[str, ...]:
        """Return the name prefixes of the tensors that clients do not send.

        With a server, FedEx-LoRA's weight corrections are equal on all clients and are not
        uploaded.
        """
        return (*super().not_sent(step), SHARED_RESIDUAL)

    def _downloads(self, step: Step, name: str) -> bool | None:
        """Return True for the residuals, which a server sends although no client uploads them.

        None selects the default, by which clients download a tensor if they upload it.
        """
        return True if name.startswith(SHARED_RESIDUAL) else None

    def merge(self, neighbourhood: Near) -> Payload:
        """Return the updated FedEx-LoRA corrections to the frozen weights.

        Each aggregation adds mean(b·a) − mean(b)·mean(a), where b and a are the senders' LoRA
        factors.
        """
        changes = Payload()
        has_one_sender = (neighbourhood.weights != 0).sum(1) == 1
        for matrix_name in _weights(neighbourhood.payload):
            is_shared = f"{SHARED_RESIDUAL}{matrix_name}" in neighbourhood.payload
            residual_name = f"{SHARED_RESIDUAL if is_shared else RESIDUAL}{matrix_name}"
            b, a = (neighbourhood.received[f"{LORA}{matrix_name}.{factor}"] for factor in "ba")
            earlier_residual = neighbourhood.payload[residual_name]
            if not is_shared:  # In gossip, the senders' accumulated residuals are averaged too.
                earlier_residual = mean_merge(
                    neighbourhood.weights, neighbourhood.received[residual_name]
                )
            # `flatten(2)` turns the factors of a convolution into matrices.
            product_of_means = torch.bmm(
                *(mean_merge(neighbourhood.weights, factor.flatten(2)) for factor in (b, a))
            )
            residual = _mean_of_products(neighbourhood.weights, b, a.flatten(2)) - product_of_means
            residual[has_one_sender.to(residual.device)] = 0  # One sender leaves no residual.
            changes[residual_name] = earlier_residual + residual.view(earlier_residual.shape)
        return changes


def _weights(payload: Payload) -> list[str]:
    """Return the names of the frozen weight matrices that have a LoRA adapter."""
    b_factors = [name for name in payload if name.startswith(LORA) and name.endswith(".b")]
    return [name[len(LORA) : -len(".b")] for name in b_factors]


def _mean_of_products(weights: torch.Tensor, b: torch.Tensor, a: torch.Tensor) -> torch.Tensor:
    """Return each receiver's weighted mean of the senders' LoRA products b·a.

    For C receivers and M senders, `weights` is (C, M), `b` is (M, out, rank), `a` is (M, rank, in),
    and the result is (C, out, in).

    The senders' factors are concatenated, so that one matrix product computes the sum.
    """
    # Receivers with equal weights share one product.
    distinct_rows, row_index = weights.unique(dim=0, return_inverse=True)
    products = []
    for row in distinct_rows:
        senders = row.nonzero()[:, 0]
        scaled = b[senders] * row[senders].to(b).view(-1, 1, 1)
        products.append(scaled.transpose(0, 1).flatten(1) @ a[senders].flatten(0, 1))
    return torch.stack(products)[row_index]
