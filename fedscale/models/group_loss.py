"""A training loss that may differ between the clients that share a forward pass."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

import numpy as np
import torch
from torch import Tensor

from fedscale.models.passes import to_device


@dataclass(frozen=True)
class GroupLoss:
    """Replaces the task's loss by a function of each client's logits and labels.

    Attributes:
        function: maps the positions of G clients, their logits (G, batch, …) and their labels
            (G, batch, …) to their losses (G,). It receives whole mini-batches without padding, and
            may modify them in place. It runs on the calling thread.
        places: for each row of the tensors that are being trained, the client's position before
            the training loop sorted them. The loop sets this attribute.
    """

    function: Callable[[list[int], Tensor, Tensor], Tensor]
    places: Sequence[int] = ()

    def at(self, rows: slice | Sequence[int]) -> GroupLoss:
        """Return the loss of the clients in `rows`."""
        if isinstance(rows, slice):
            return replace(self, places=self.places[rows])
        return replace(self, places=[self.places[row] for row in rows])

    def __call__(self, logits: Tensor, labels: Tensor, sizes: Sequence[int]) -> Tensor:
        """Return each client's loss, given padded mini-batches and their true `sizes`."""
        rows_by_size: defaultdict[int, list[int]] = defaultdict(list)
        for row, size in enumerate(sizes):
            rows_by_size[size].append(row)
        if len(rows_by_size) == 1:
            return self.function(list(self.places), logits.clone(), labels.clone())

        losses = []
        order: list[int] = []
        for size, rows in rows_by_size.items():
            index = to_device(rows, logits.device)
            places = [self.places[row] for row in rows]
            batches = (tensor[:, :size].index_select(0, index) for tensor in (logits, labels))
            losses.append(self.function(places, *batches))
            order += rows
        return torch.cat(losses).index_select(0, to_device(np.argsort(order), logits.device))
