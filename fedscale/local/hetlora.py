"""LoRA with a different rank per client, by truncation and zero padding.

An adapter adds the product BA to a weight matrix. Its factor A is named `lora.NAME.a` and has the
shape (clients, rank, inputs), and B is named `lora.NAME.b` and has the shape (clients, outputs,
rank). A component is one row of A with the matching column of B. All clients store the full rank,
but a client of rank r trains only the first r components and keeps the others at zero.
"""

from __future__ import annotations

from collections.abc import Set
from typing import TYPE_CHECKING, Annotated, Any, ClassVar

import numpy as np
from pydantic import BeforeValidator, Field

from fedscale.core.lazy import torch
from fedscale.core.part import Clients, RunSettings
from fedscale.core.payload import Payload
from fedscale.local.base import Local

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset

_COLLAPSED = 0.01
"""A component counts as lost if averaging shrinks it below this fraction of its size."""


class HetLoRA(Local):
    """Each client trains and sends LoRA adapters truncated to its own rank.

    This is the zero-padding scheme of Cho et al. 2024 (arXiv:2401.06432), without rank pruning and
    sparsity weighting.
    """

    key: ClassVar[str] = "hetlora"
    needs: ClassVar[Set[str]] = frozenset({"lora"})

    ranks: Annotated[str, Field(pattern=r"^[1-9]\d*(-[1-9]\d*)*$"), BeforeValidator(str)] = "2-4"
    """The ranks of clients 0, 1, …, separated by hyphens and repeated over the population."""

    @property
    def _ranks(self) -> list[int]:
        return [int(rank) for rank in self.ranks.split("-")]

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError if the run's settings do not support per-client LoRA ranks.

        Differential privacy and compression must be off, and the largest client rank must equal
        `backbone.rank`.
        """
        super().check(run)
        # Privacy and compression act on the difference between the trained and the received
        # adapters, which would include the components that truncation has set to zero.
        if privacy_or_compression := run.privacy or run.compression:
            raise ValueError(
                f"{self.as_setting}: per-client LoRA ranks cannot be combined with "
                f"{privacy_or_compression.as_setting}; remove one of the two settings"
            )
        backbone: Any = run.backbone  # Every backbone that offers LoRA has a rank.
        if max(self._ranks) != backbone.rank:
            raise ValueError(
                f"local.ranks={self.ranks}: the largest rank of the clients must equal the model's "
                f"LoRA rank, backbone.rank={backbone.rank}; set "
                f"backbone.rank={max(self._ranks)}"
            )

    def _warnings(self, run: RunSettings, dataset: Dataset) -> list[str]:
        """Warn if averaging with zero padding leaves under 1 % of the highest components."""
        ranks = np.resize(self._ranks, run.data.clients)  # The list repeats over all clients.
        share = float((ranks == max(self._ranks)).mean())
        is_averaged = getattr(run.regime, "average", "") != "none"
        # Only this share of the clients has the highest components, and the others send zeros. Each
        # round's mean thus multiplies them by `share` in both A and B, and so by its square in BA.
        remaining = share ** (2 * run.rounds)
        if not is_averaged or remaining >= _COLLAPSED:
            return []
        return [
            f"local.ranks={self.ranks}: only {share:.0%} of the clients train the highest rank; "
            "averaging with the others' zero padding shrinks its components in every round, so "
            f"they die out and the adapter may collapse to rank {ranks.min()}; compare with "
            f"backbone.rank={ranks.min()} for all clients"
        ]

    def train(self, clients: Clients) -> Payload:
        """Train each client's LoRA adapters at that client's own rank.

        The rows of A and the columns of B beyond that rank are held at zero.
        """

        def truncate_gradients(grads: Payload, params: Payload, ranks: torch.Tensor) -> Payload:
            return _truncate(grads, ranks)

        ranks = torch.tensor(self._ranks)[np.asarray(clients.ids) % len(self._ranks)]
        start = _truncate(clients.trained, ranks)  # `trained` has the trainable parameters by name.
        # `fit` runs local training. At every step, it passes the gradients through `correct`, along
        # with the rows of `ranks` that belong to the clients that are still training.
        return clients.fit(start, correct=truncate_gradients, ranks=ranks).params

    def message_bytes(self, name: str, values: torch.Tensor) -> np.ndarray | None:
        """Return the bytes that each client needs to send the LoRA matrix `name` at its rank.

        Zero padding is not counted. Return None for other tensors, which count at their full size.
        """
        if not name.startswith("lora."):
            return None
        components = values.movedim(_rank_axis(name), 1).flatten(2)  # (clients, rank, values)
        is_used = (components != 0).any(dim=2)
        # A client's rank is the position, counted from 1, of its last non-zero component. For
        # example, the mask [1, 0, 1, 0] times the positions is [1, 0, 3, 0], whose maximum is 3.
        positions = torch.arange(1, components.shape[1] + 1)
        ranks = (is_used * positions).amax(dim=1)
        bytes_per_component = float(components[0, 0].nbytes)
        return ranks.numpy() * bytes_per_component


def _rank_axis(name: str) -> int:
    """Return the rank's axis: the rows of A or the columns of B, after the client axis."""
    return 1 if name.endswith(".a") else 2


def _truncate(entries: Payload, ranks: torch.Tensor) -> Payload:
    """Return named parameters or gradients with zeros in the components beyond each client's rank.

    `ranks` has one element per client. Tensors other than LoRA factors are returned unchanged.
    """
    result = Payload(entries)
    for name, value in entries.items():
        if name.startswith("lora."):
            axis = _rank_axis(name)
            ranks = ranks.to(value.device)
            # Trailing axes of size 1 align both vectors with `value`. The component indices get the
            # shape (rank, 1) for A and (rank,) for B, and the ranks get the shape (clients, 1, 1).
            # The mask is then (clients, rank, 1) for A and (clients, 1, rank) for B.
            indices = torch.arange(value.shape[axis], device=value.device)
            aligned_indices = indices.view(-1, *[1] * (value.ndim - axis - 1))
            aligned_ranks = ranks.view(-1, *[1] * (value.ndim - 1))
            within_rank = aligned_indices < aligned_ranks
            result[name] = value * within_rank
    return result
