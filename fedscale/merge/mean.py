"""Weighted averaging of client models, and its exact variant for LoRA adapters (FedEx-LoRA).

The engine calls the static methods of `Mean`: `_accumulate` and `_total` for a server, and `_mix`
or `_mix_rows` for gossip. `Products` adds the correction that makes the mean of LoRA adapters
exact. Models are passed as a `Payload`, which is a dict of tensors with one row per client.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import cache, lru_cache, partial, reduce
from operator import add
from typing import Any, ClassVar

import numpy as np

from fedscale.core.lazy import torch
from fedscale.core.part import Clients, Near, RunSettings, Step
from fedscale.core.payload import BUFFERS, SENT, Payload, mean_merge, per_client
from fedscale.merge.base import Merge

LORA = "lora."
"""The prefix of LoRA's factors. A weight matrix NAME has "lora.NAME.b" and "lora.NAME.a"."""
RESIDUAL = f"{BUFFERS}.lora."
"""The prefix of FedEx-LoRA's per-client residuals, which are added to the frozen weights."""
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
        if exact:
            # The weights are rounded to single precision, because the product of two
            # single-precision numbers is exact in double precision.
            weights = weights.astype(np.float32)
        uploaded = cache(partial(torch.from_numpy(weights).float().to, non_blocking=True))
        for name, values in models.items():
            _check_averageable(name, values)
            dtype = torch.promote_types(values.dtype, precision)
            if name not in sums:
                sums[name] = torch.zeros_like(values[:1], dtype=dtype)
            total = sums[name][0]  # A sum has a single row, which is updated through this view.
            if values.is_cuda and not exact:  # A product could use TF32, and a loop is slow.
                rows = values.to(dtype)
                total += (rows * per_client(uploaded(values.device), rows)).sum(0)
            elif len(weights) > SEQUENTIAL_SUM:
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
        """Return each receiver's weighted mean of one tensor of its senders, as in gossip.

        `weights` is (receivers, senders), `received` is (senders, …), and the result is
        (receivers, …).
        """
        _check_averageable(name, received)
        return mean_merge(weights, received)

    @staticmethod
    def _mix_rows(weights: torch.Tensor, received: torch.Tensor) -> torch.Tensor:
        """Compute `_mix` for a few senders per receiver, without reading the other senders' rows.

        `embedding_bag` adds weighted rows of a table in one pass; each such sum is called a bag. It
        is fastest for short rows, so each sender's tensor is cut into equal pieces, which become
        the rows of the table. There is one bag for each piece of each receiver's result.
        """
        size = received.shape[1:].numel()
        matrix = weights.numpy()
        pieces = size // _piece_size(size)

        # `senders` lists the k senders of each receiver, and `factors` lists their weights. Both
        # have the shape (receivers, k).
        all_factors = matrix.astype(np.float32)
        one_receiver_uses_all = len(matrix) <= 1 and all_factors.all()
        if one_receiver_uses_all:
            senders: np.ndarray = np.arange(len(received))[None]
            factors: np.ndarray = all_factors
        else:
            # For example, the weights [[0, .5, .5], [1, 0, 0]] give k = 2, the senders
            # [[1, 2], [0, 0]] and the factors [[.5, .5], [1, 0]]. The sort puts the senders with a
            # non-zero weight first. A shorter list repeats its first sender, at a weight of zero.
            k = np.count_nonzero(matrix, axis=1).max()
            nonzero_first = np.argsort(matrix == 0, axis=1, kind="stable")[:, :k]
            factors = np.take_along_axis(all_factors, nonzero_first, 1)
            senders = np.where(factors != 0, nonzero_first, nonzero_first[:, :1])

        # Piece p of sender s is the table's row s · pieces + p. `indices` has the shape (receivers,
        # pieces, k), and its first two axes together enumerate the bags.
        indices = senders[:, None] * pieces + np.arange(pieces)[:, None]
        mixed = torch.nn.functional.embedding_bag(
            torch.from_numpy(indices).flatten(0, 1),  # (bags, k)
            received.reshape(len(received) * pieces, -1),  # the table
            mode="sum",
            per_sample_weights=torch.from_numpy(factors.repeat(pieces, 0)),  # (bags, k)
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
        for matrix_name in _adapted_matrices(clients.payload):
            b, a = (clients.payload[f"{LORA}{matrix_name}.{factor}"] for factor in "ba")
            # b is (clients, out, rank) and a is (clients, rank, in, …), where a convolution has
            # further axes for its kernel. The residual has the shape of b·a: (clients, out, in, …).
            changes[f"{prefix}{matrix_name}"] = a.new_zeros(len(b), b.shape[1], *a.shape[2:])
        return changes

    def not_sent(self, step: Step) -> tuple[str, ...]:
        """Return the name prefixes of the tensors that clients do not send.

        With a server, FedEx-LoRA's weight corrections are equal on all clients and are not
        uploaded.
        """
        return (*super().not_sent(step), SHARED_RESIDUAL)

    def _downloads(self, step: Step, name: str) -> bool | None:
        """Return whether a server sends the tensor `name` to clients, or None for the default."""
        if name.startswith(SHARED_RESIDUAL):  # The server sends it although no client uploads it.
            return True
        return None  # By default, clients download the tensors that they upload.

    def merge(self, neighbourhood: Near) -> Payload:
        """Return the updated FedEx-LoRA corrections to the frozen weights.

        Each aggregation adds mean(b·a) − mean(b)·mean(a), where b and a are the senders' LoRA
        factors.
        """
        # In a neighbourhood, `received` has the tensors of the senders and `payload` those of the
        # receivers. `weights` has the shape (receivers, senders), and `mean_merge` uses it to
        # compute each receiver's weighted mean of its senders' rows.
        changes = Payload()
        has_one_sender = (neighbourhood.weights != 0).sum(1) == 1
        for matrix_name in _adapted_matrices(neighbourhood.payload):
            is_shared = f"{SHARED_RESIDUAL}{matrix_name}" in neighbourhood.payload
            residual_name = f"{SHARED_RESIDUAL if is_shared else RESIDUAL}{matrix_name}"
            b, a = (neighbourhood.received[f"{LORA}{matrix_name}.{factor}"] for factor in "ba")
            if is_shared:  # With a server, the receiver already has the accumulated residual.
                earlier_residual = neighbourhood.payload[residual_name]
            else:  # In gossip, the senders' accumulated residuals are averaged too.
                earlier_residual = mean_merge(
                    neighbourhood.weights, neighbourhood.received[residual_name]
                )

            # This is mean(b)·mean(a). `flatten(2)` turns a convolution's factors into matrices.
            product_of_means = torch.bmm(
                mean_merge(neighbourhood.weights, b.flatten(2)),
                mean_merge(neighbourhood.weights, a.flatten(2)),
            )
            residual = _mean_of_products(neighbourhood.weights, b, a.flatten(2)) - product_of_means
            residual[has_one_sender.to(residual.device)] = 0  # One sender leaves no residual.
            changes[residual_name] = earlier_residual + residual.view(earlier_residual.shape)
        return changes


def _adapted_matrices(payload: Payload) -> list[str]:
    """Return the names of the frozen weight matrices that have a LoRA adapter."""
    b_factors = [name for name in payload if name.startswith(LORA) and name.endswith(".b")]
    return [name[len(LORA) : -len(".b")] for name in b_factors]


def _mean_of_products(weights: torch.Tensor, b: torch.Tensor, a: torch.Tensor) -> torch.Tensor:
    """Return each receiver's weighted mean of the senders' LoRA products b·a.

    For C receivers and M senders, `weights` is (C, M), `b` is (M, out, rank), `a` is (M, rank, in),
    and the result is (C, out, in).

    One matrix product computes a receiver's whole sum. For two senders with the weights w₁ and w₂,
    w₁·b₁·a₁ + w₂·b₂·a₂ is the product of the blocks [w₁·b₁, w₂·b₂], placed side by side, and the
    blocks [a₁; a₂], placed one below the other.
    """
    # Receivers with equal weights share one product.
    distinct_rows, row_index = weights.unique(dim=0, return_inverse=True)
    products = []
    for row in distinct_rows:
        senders = row.nonzero()[:, 0]
        scaled = b[senders] * row[senders].to(b).view(-1, 1, 1)
        # For m senders, the operands have the shapes (out, m · rank) and (m · rank, in).
        products.append(scaled.transpose(0, 1).flatten(1) @ a[senders].flatten(0, 1))
    return torch.stack(products)[row_index]
