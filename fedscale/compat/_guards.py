"""Proxies that detect when a custom component's method needs all clients in one call.

To save memory, such methods normally receive only some of the clients, in their `clients` or
`neighbourhood` argument. Code that indexes tensors by client ID would then be wrong. The proxies
raise `DenseLayoutError` on any risky access, and the run retries with all clients.

A `neighbourhood`, of the class `Near`, describes one aggregation. It has the aggregating clients,
whose IDs are `ids`, and the models that they have received from the clients `senders`. In gossip,
every client aggregates. With a server, a single aggregating client stands for the server.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Any

import torch

from fedscale.engine.errors import DenseLayoutError
from fedscale.local.clients import Near
from fedscale.payload import Payload

# These attributes of `Near` are always hidden. In them, the index i stands for the client
# `senders[i]`, whereas a custom aggregation rule may take it for the client with the ID i.
_SENDER_AXIS = frozenset(
    {"received", "weights", "heard", "reported", "senders", "one", "sender_indices"}
)
# The next two sets have the attributes with the data and the state of the aggregating clients. They
# are hidden on a server, where they describe a single client but a rule may expect all clients.
_CLIENT_DATA = frozenset(
    {
        "data",
        "rows",
        "features",
        "losses",
        "active",
        "share",
        "note",
        "one",
        "participation_weight",
        "log",
    }
)
_CLIENT_STATE = frozenset({"ids", "payload", "trained", "before"})


class _Guard:
    """A proxy for a group of clients that restricts what a custom hook can access.

    Reading an attribute listed in `hidden`, or assigning any attribute, raises DenseLayoutError.
    """

    def __init__(self, clients: Any, hidden: Set[str]) -> None:
        """Wrap `clients`, whose attribute `part` is the custom component that is being called."""
        # `vars` bypasses `__setattr__`, which refuses all assignments.
        vars(self).update(_clients=clients, _hidden=hidden)

    def __setattr__(self, name: str, value: Any) -> None:
        # `as_setting` is the text that selects the component, such as "merge.name=MyRule".
        raise DenseLayoutError(
            f"{self._clients.part.as_setting} needs all clients in one call because its code "
            f"assigns to neighbourhood.{name}"
        )

    def __getattr__(self, name: str) -> Any:
        if name in self._hidden:
            raise DenseLayoutError(
                f"{self._clients.part.as_setting} needs all clients in one call because its code "
                f"reads neighbourhood.{name}"
            )
        return getattr(self._clients, name)


class GuardedNear(_Guard):
    """A proxy for the `neighbourhood` that is passed to a custom aggregation rule.

    Only some clients' models are loaded, but the rule may assume one tensor row for every client
    ID. The proxy converts such tensors where it can, and otherwise raises DenseLayoutError so that
    the run retries with all clients.
    """

    def __init__(self, neighbourhood: Near) -> None:
        # In gossip, the aggregating clients may read their own data and state. They may not read
        # `loss`, which has an entry for every client, because they know only their neighbours'.
        hidden = (_CLIENT_DATA | _CLIENT_STATE) if neighbourhood.on_server else {"loss"}
        super().__init__(neighbourhood, _SENDER_AXIS | hidden)

    @property
    def loss(self) -> torch.Tensor:
        """The training losses indexed by client ID, with 0 for clients that did not train.

        In gossip, reading this raises DenseLayoutError, because only the neighbours' losses are
        known.
        """
        # Python does not call `__getattr__` for a property. The explicit call raises the error if
        # `loss` is hidden, and otherwise returns the wrapped object's losses, one per sender.
        sender_losses = self.__getattr__("loss")
        # `self.run` is forwarded to the wrapped object, and `data.clients` counts all clients.
        losses = sender_losses.new_zeros(self.run.data.clients)
        losses[self._clients.senders] = sender_losses
        return losses

    def mean(self, values: Payload | None = None, by: torch.Tensor | None = None) -> Payload:
        """Return a weighted average of the received parameters for each aggregating client.

        Pass `values` to average other tensors, and `by` to multiply the aggregation weights. Both
        are indexed by client ID.
        """
        senders = self._clients.senders
        population = self.run.data.clients
        if values is not None:
            if any(len(value) != population for value in values.values()):
                raise ValueError(
                    f"neighbourhood.mean(): values must have one row for each of {population} "
                    "clients; pass tensors whose first axis is indexed by client ID"
                )
            # A `Payload` is a dict of tensors, and `at` selects the senders' rows of each of them.
            values = Payload(values).at(senders)
        if by is not None:
            # The factors are broadcast to the shape (aggregating clients, all clients), and then
            # reduced to (aggregating clients, senders), which is the shape of the weights.
            by = torch.as_tensor(by).expand(len(self._clients.ids), population)[:, senders]
        return Payload(self._clients.mean(values, by))
