"""Evaluate an algorithm's `client_loss` for clients that train on the batched loop.

The hook is written for one client. `BatchedLoss` calls it in the first of these ways that works:

1. Once for several clients, under `torch.vmap`. PyTorch raises an error if the hook reads a
   tensor's value in Python, and `_RestrictedClient` if it uses a member that has no batched form.
2. Once per client, with ordinary tensors. Branches, `.item()`, logs and `client.state` work here.
3. On the plain loop, to which the caller falls back after a `NeedsPlainLoopError`. This is needed
   for `client.model`, and for the global generators, which are seeded once per client.

The hook runs in every step, so a branch that only a later batch or round takes is noticed too.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence, Set
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms._runtime.parties import Client
from fedscale.models.full.dropout import rng_state

MIN_VMAP_CLIENTS = 3
"""For fewer clients, the overhead of `torch.vmap` exceeds the cost of separate calls."""
_SHARED_MEMBERS = frozenset(
    {"config", "device", "exchange", "loss", "lr", "num_classes", "num_clients", "round", "step"}
)
"""The members of a `Client` that are equal for all clients."""
_SINGLE_CLIENT_MEMBERS = _SHARED_MEMBERS.union(
    {"count_bytes", "id", "label_counts", "log", "neighbours", "num_samples"},
    {"shared_rng", "state", "warn"},
)
"""The members that do not depend on the client's module or on its data loaders."""


class NeedsPlainLoopError(Exception):
    """The clients must train one at a time; the message says why."""


class _RestrictedClient:
    """A view of a client with only some of its members, and optionally other label counts."""

    def __init__(
        self, client: Client, members: Set[str], label_counts: Tensor | None = None
    ) -> None:
        self._client = client
        self._members = members
        if label_counts is not None:
            self.label_counts = label_counts

    def __getattr__(self, name: str) -> Any:
        if name not in self._members:
            raise NeedsPlainLoopError(f"client_loss() uses client.{name}")
        return getattr(self._client, name)


class BatchedLoss:
    """The losses of one group of clients during one round."""

    def __init__(self, hook: Callable[..., Tensor], clients: Sequence[Client]) -> None:
        self._hook = hook
        self._clients = clients
        self._may_vectorize = True
        self._checks_early = not clients[0]._has_one_batch
        self._single_client_members = _SINGLE_CLIENT_MEMBERS
        # Between mini-batches, the state stays on the device. A discarded attempt could change it.
        if clients[0]._environment.batches_per_round:
            self._single_client_members -= {"state"}
        self._generators = _generator_states(clients[0].device)

    def __call__(self, places: list[int], logits: Tensor, labels: Tensor) -> Tensor:
        """Return the loss of each client in `places`, given tensors (clients, batch, …)."""
        losses = None
        if self._may_vectorize and len(places) >= MIN_VMAP_CLIENTS:
            try:
                losses = self._vectorized(places, logits, labels)
            except Exception:  # A mistake in the hook raises its error again below.
                self._may_vectorize = False
        if losses is None:
            batches = zip(places, logits.unbind(), labels.unbind(), strict=True)
            losses = torch.stack([self._single(*batch) for batch in batches])
        if self._checks_early:  # Most random losses are noticed before any work is wasted.
            self._checks_early = False
            self.check_generators()
        if not losses.requires_grad:
            raise NeedsPlainLoopError("client_loss() has no gradient")
        return losses.to(logits.dtype)

    def check_generators(self) -> None:
        """Raise a NeedsPlainLoopError if a global generator has been used; call it after training.

        Reading the generators' states is too slow to do it in every step.
        """
        if _generator_states(self._clients[0].device) != self._generators:
            raise NeedsPlainLoopError("client_loss() draws random numbers")

    def _vectorized(self, places: list[int], logits: Tensor, labels: Tensor) -> Tensor:
        def loss(outputs: Tensor, y: Tensor, label_counts: Tensor) -> Tensor:
            client = _RestrictedClient(self._clients[0], _SHARED_MEMBERS, label_counts)
            return self._hook(client, outputs, y)

        counts = torch.stack([self._clients[place].label_counts for place in places])
        counts_version = counts._version  # PyTorch increases it with every change in place.
        # The hook may change its arguments in place before it fails, so it gets copies.
        losses: Tensor = torch.vmap(loss)(logits.clone(), labels.clone(), counts)
        if counts._version != counts_version:
            raise ValueError("a change of client.label_counts must last until the next batch")
        return losses.reshape(len(places))

    def _single(self, place: int, outputs: Tensor, y: Tensor) -> Tensor:
        client = _RestrictedClient(self._clients[place], self._single_client_members)
        try:
            # Autograd forbids changing a result of `unbind` in place, so the hook gets copies.
            return self._hook(client, outputs.clone(), y.clone()).reshape(())
        except NeedsPlainLoopError:
            raise
        except Exception as error:  # The plain loop reports it with the client, file and line.
            raise NeedsPlainLoopError(f"client_loss() raises {error!r}") from error


def _generator_states(device: torch.device) -> tuple[object, ...]:
    """Return a value that changes whenever a global random generator is used."""
    _, numpy_key, *numpy_position = np.random.get_state()
    return rng_state(device), random.getstate(), np.asarray(numpy_key).tobytes(), numpy_position
