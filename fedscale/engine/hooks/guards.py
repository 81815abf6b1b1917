"""A proxy that detects when a custom aggregation rule needs all clients in one call.

A rule's argument `neighbourhood`, of the class `Near`, describes one aggregation: the clients that
aggregate, and the models that they have received. In gossip, every client aggregates. With a
server, a single aggregating client stands for the server.

To save memory, a neighbourhood normally holds only some of the clients. If only the clients 4 and 9
have sent models, for example, then row 0 of `neighbourhood.received` belongs to client 4. Code that
indexes such tensors by client ID would be wrong. `GuardedNear` raises `DenseLayoutError` on any
such risky access, and the run then retries with all clients.
"""

from __future__ import annotations

from collections.abc import Set
from typing import Any

import torch

from fedscale.core.payload import Payload
from fedscale.engine.errors import DenseLayoutError
from fedscale.local.clients import Near

_SENDER_AXIS = frozenset(
    {
        "senders",  # the IDs of the clients that have sent a model
        "received",  # their models
        "weights",  # their aggregation weights
        "reported",  # their training losses
        "sender_indices",  # returns the rows of `received` that one client aggregates
        "one",  # returns the neighbourhood of one client, which would have no proxy
    }
)
"""The attributes of `Near` that expose one row per sender instead of one per client ID."""

_AGGREGATING_CLIENTS = frozenset(
    {
        "ids",  # the IDs of the clients that aggregate
        "payload",  # their parameters and other state
        "trained",  # their trainable parameters
        "before",  # their parameters and state before this round's training
        "data",  # their training samples
        "rows",  # the indices of these samples in the training set
        "features",  # computes the features of one client's samples
        "losses",  # evaluates each client's model on its samples
        "active",  # whether each client was sampled in this round
        "participation_weight",  # each client's factor for a mean over the whole population
        "log",  # records a custom metric with one value per client
    }
)
"""The attributes of `Near` that describe the aggregating clients."""


class GuardedNear:
    """A proxy for the `neighbourhood` that is passed to a custom aggregation rule.

    Only some clients' models are loaded, but the rule may assume one tensor row for every client
    ID. The proxy converts such tensors where it can, and otherwise raises DenseLayoutError so that
    the run retries with all clients.
    """

    def __init__(self, neighbourhood: Near) -> None:
        hidden: Set[str] = _SENDER_AXIS
        # On a server, only one client aggregates, but a rule may expect to find all clients in
        # these attributes. In gossip, the aggregating clients may read their own data and state.
        if neighbourhood.on_server:
            hidden = _SENDER_AXIS | _AGGREGATING_CLIENTS
        # This sets `self._wrapped` and `self._hidden` without calling `__setattr__`.
        vars(self).update(_wrapped=neighbourhood, _hidden=hidden)

    def __setattr__(self, name: str, value: Any) -> None:
        """Refuse every assignment."""
        raise _needs_all_clients(self._wrapped, f"assigns to neighbourhood.{name}")

    def __getattr__(self, name: str) -> Any:
        """Return an attribute of the wrapped neighbourhood, unless it is hidden."""
        if name in self._hidden:
            raise _needs_all_clients(self._wrapped, f"reads neighbourhood.{name}")
        return getattr(self._wrapped, name)

    @property
    def loss(self) -> torch.Tensor:
        """The training losses indexed by client ID, with 0 for clients that did not train.

        In gossip, reading this raises DenseLayoutError, because only the neighbours' losses are
        known.
        """
        neighbourhood = self._wrapped
        if not neighbourhood.on_server:
            raise _needs_all_clients(neighbourhood, "reads neighbourhood.loss")
        sender_losses = neighbourhood.loss  # one value per sender
        population = neighbourhood.run.data.clients  # the number of clients in the run
        losses = sender_losses.new_zeros(population)
        losses[neighbourhood.senders] = sender_losses
        return losses

    def mean(self, values: Payload | None = None, by: torch.Tensor | None = None) -> Payload:
        """Return a weighted average of the received parameters for each aggregating client.

        Args:
            values: other tensors to average instead, with one row per client ID.
            by: factors that multiply the aggregation weights, with one entry per client ID.
        """
        # The wrapped method expects one entry per sender, so both arguments are reduced to those.
        neighbourhood = self._wrapped
        senders = neighbourhood.senders
        population = neighbourhood.run.data.clients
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
            by = torch.as_tensor(by).expand(len(neighbourhood.ids), population)[:, senders]
        return Payload(neighbourhood.mean(values, by))


def _needs_all_clients(neighbourhood: Near, access: str) -> DenseLayoutError:
    """Return the error that reports a rule's risky `access`, such as "reads neighbourhood.ids"."""
    # `part` is the component whose method is running, and `as_setting` is the text that selects it,
    # such as "merge.name=MyRule".
    return DenseLayoutError(
        f"{neighbourhood.part.as_setting} needs all clients in one call because its code {access}"
    )
