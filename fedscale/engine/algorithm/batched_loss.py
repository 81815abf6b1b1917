"""Evaluate an algorithm's `client_loss` for clients that train on the batched loop.

The hook is written for one client. `BatchedLoss` calls it in the first of these ways that works:

1. Once for several clients, under `torch.vmap`. PyTorch raises an error if the hook reads a
   tensor's value in Python, and `_RestrictedClient` if it uses a member that has no batched form.
2. Once per client, with ordinary tensors. Branches, `.item()`, logs and `client.state` work here.
3. On the plain loop, to which the caller falls back after a `NeedsPlainLoopError`. This is needed
   for `client.model`, and for the global generators, which are seeded once per client. It is also
   needed for a loss that does not depend on the outputs: `torch.optim` then skips the step, whereas
   the batched loop would apply momentum and weight decay.

The hook runs in every step, so a branch that only a later batch or round takes is noticed too.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable, Sequence, Set
from typing import Any

import torch
from torch import Tensor
from torch.autograd.graph import Node

from fedscale.algorithms.runtime.autograd_graph import all_nodes
from fedscale.algorithms.runtime.declarations import referenced_names
from fedscale.algorithms.runtime.parties import Client
from fedscale.core.torch_internals import version_of
from fedscale.models.seeding import generator_states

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
_VMAP_LOOP_WARNING = "There is a performance drop because we have not yet implemented the batching"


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
        # Under vmap, `one_hot` gives zeros for a label that is out of range, instead of an error.
        self._may_vectorize = "one_hot" not in _names_in_algorithm(clients[0])
        self._checks_early = not clients[0]._has_one_batch
        self._single_client_members = _SINGLE_CLIENT_MEMBERS
        # Between mini-batches, the state stays on the device. A discarded attempt could change it.
        if clients[0]._environment.batches_per_round:
            self._single_client_members -= {"state"}
        self._generators = generator_states(clients[0].device)
        self._reads_label_counts = reads_label_counts(clients[0])
        _ignore_vmap_loop_warning()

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
        return losses.to(logits.dtype)

    def check_generators(self) -> None:
        """Raise a NeedsPlainLoopError if a global generator has been used; call it after training.

        Reading the generators' states is too slow to do it in every step.
        """
        if generator_states(self._clients[0].device) != self._generators:
            raise NeedsPlainLoopError("client_loss() draws random numbers")

    def _vectorized(self, places: list[int], logits: Tensor, labels: Tensor) -> Tensor:
        def loss(outputs: Tensor, y: Tensor, label_counts: Tensor | None = None) -> Tensor:
            client = _RestrictedClient(self._clients[0], _SHARED_MEMBERS, label_counts)
            return self._hook(client, outputs, y)

        # The hook may change its arguments in place before it fails, so it gets copies.
        outputs = logits.clone()
        outputs_node = outputs.grad_fn
        losses: Tensor
        if self._reads_label_counts:
            counts = torch.stack([self._clients[place].label_counts for place in places])
            counts_version = version_of(counts)
            losses = torch.vmap(loss)(outputs, labels.clone(), counts)
            if version_of(counts) != counts_version:
                raise ValueError("a change of client.label_counts must last until the next batch")
        else:
            losses = torch.vmap(loss)(outputs, labels.clone())
        _check_dependence(losses, outputs_node)
        return losses.reshape(len(places))

    def _single(self, place: int, logits: Tensor, y: Tensor) -> Tensor:
        client = _RestrictedClient(self._clients[place], self._single_client_members)
        # Autograd forbids changing a result of `unbind` in place, so the hook gets copies.
        outputs = logits.clone()
        outputs_node = outputs.grad_fn
        loss = self._hook(client, outputs, y.clone()).reshape(())
        _check_dependence(loss, outputs_node)
        return loss


def reads_label_counts(client: Client) -> bool:
    """Return whether the algorithm's code names `label_counts`, which takes time to compute.

    If this overlooks a use, the call under `torch.vmap` fails, and the hook is called per client.
    """
    return "label_counts" in _names_in_algorithm(client)


def _names_in_algorithm(client: Client) -> Set[str]:
    return referenced_names(type(client._environment.run.algorithm))


def _check_dependence(loss: Tensor, outputs_node: Node | None) -> None:
    """Raise a NeedsPlainLoopError unless the backward pass of `loss` reaches the outputs."""
    if outputs_node is None or outputs_node not in all_nodes([loss.grad_fn]):
        raise NeedsPlainLoopError("client_loss() does not depend on the outputs")


def _ignore_vmap_loop_warning() -> None:
    """Hide PyTorch's note that vmap runs an operator in a loop, on which a user cannot act."""
    # Each change of the filters, even by `catch_warnings`, makes Python repeat all other warnings.
    patterns = [getattr(message, "pattern", "") for _, message, *_ in warnings.filters]
    if _VMAP_LOOP_WARNING not in patterns:
        warnings.filterwarnings("ignore", _VMAP_LOOP_WARNING)
