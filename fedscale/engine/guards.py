"""Proxies for the hook arguments `me` and `near` that detect when a hook needs all clients.

Custom hooks may index `near.received` and `near.weights` by client ID, or compute one result
for every client of a server. The engine gives them only a chunk, so these views raise
`DenseLayoutError` on any access that could tell the difference.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Any

import torch

from fedscale.engine.errors import DenseLayoutError
from fedscale.local.clients import Clients, Near
from fedscale.payload import Payload

_SENDER_AXIS = frozenset({"received", "weights", "heard", "reported", "senders", "one"})
_CLIENT_DATA = frozenset({"data", "rows", "features", "losses", "active", "share", "note", "one"})
_CLIENT_STATE = frozenset({"ids", "payload", "trained", "before"})


class _Guard:
    """A proxy for a group of clients that restricts what a custom hook can access.

    Reading an attribute listed in `hidden`, or assigning any attribute, raises DenseLayoutError.
    """

    def __init__(self, clients: Any, hidden: Set[str]) -> None:
        vars(self).update(_clients=clients, _hidden=hidden)

    def __setattr__(self, name: str, value: Any) -> None:
        raise DenseLayoutError(f"{self._clients.part.as_setting} assigns to near.{name}")

    def __getattr__(self, name: str) -> Any:
        if name in self._hidden:
            raise DenseLayoutError(f"{self._clients.part.as_setting} reads near.{name}")
        return getattr(self._clients, name)


class AnonymousClients(_Guard):
    """A proxy for a hook's `me` argument that hides the clients' IDs, data and random generators.

    If a hook succeeds with it, its result does not depend on which clients it was given.
    """

    def __init__(self, me: Clients) -> None:
        super().__init__(me, _CLIENT_DATA | {"rng", "facts"})
        vars(self)["ids"] = _Count(len(me.ids))


class _Count:
    """A placeholder for a list of client IDs that reveals its length but not the IDs."""

    def __init__(self, count: int) -> None:
        self._count = count

    def __len__(self) -> int:
        return self._count


class GuardedNear(_Guard):
    """A proxy for the `near` argument of a custom aggregation hook that runs on a client subset.

    It translates tensors indexed by client ID, and raises DenseLayoutError on any access that needs
    the whole population.
    """

    def __init__(self, near: Near) -> None:
        hidden = _CLIENT_DATA | _CLIENT_STATE if near.on_server else {"loss"}
        super().__init__(near, _SENDER_AXIS | hidden)

    @property
    def loss(self) -> torch.Tensor:
        """The training losses indexed by client ID, with 0 for clients that did not train.

        In gossip, reading this raises DenseLayoutError, because only the neighbours' losses are
        known.
        """
        received = self.__getattr__("loss")
        losses = received.new_zeros(self.run.data.clients)
        losses[self._clients.senders] = received
        return losses

    def mean(self, values: Payload | None = None, by: torch.Tensor | None = None) -> Payload:
        """Return each receiver's weighted mean of `values`, by default the received parameters.

        `values` and the extra weight factors `by` are indexed by client ID.
        """
        senders, population = self._clients.senders, self.run.data.clients
        if values is not None:
            if any(len(value) != population for value in values.values()):
                raise ValueError(
                    f"mean: values must have one row for each of {population} clients; pass "
                    "tensors whose first axis is indexed by client ID"
                )
            values = Payload(values).at(senders)
        if by is not None:
            by = torch.as_tensor(by).expand(len(self._clients.ids), population)[:, senders]
        return Payload(self._clients.mean(values, by))
