"""Turn the entries that senders have sent into the `updates` argument of an `aggregate` hook.

An update is the dict that `client_update` has returned. It travels as entries, which are named
tensors with one row per sender. Suppose that a model has a frozen embedding and a trained head, and
that the update is {"model": model.state_dict(), "loss": 0.3}. The sender's rows then hold:

    the model's entries   the trained tensors, here "fc.weight"
    MASK                  a flag per trained tensor, which says whether the update has it
    UPDATE                the rest as bytes: {"model": {"embed.weight": None}, "loss": 0.3}
    STALENESS             the update's age in an asynchronous run

Every client already has the frozen weights, so only their keys travel.
"""

from __future__ import annotations

from typing import Any, NamedTuple

import numpy as np
from torch import Tensor

from fedscale.algorithms.runtime.addressing import delivered, is_addressed
from fedscale.algorithms.runtime.entries import MASK, STALENESS, UPDATE
from fedscale.algorithms.runtime.parties import Update
from fedscale.algorithms.runtime.values import is_empty
from fedscale.engine import blocks
from fedscale.engine.algorithm.arrivals import Arrival, as_updates
from fedscale.engine.algorithm.runner import AlgorithmRunner
from fedscale.local.clients import Near


class UpdateDecoder:
    """Decodes the updates of a neighbourhood's senders for one receiver after another.

    A row is a position among the receivers or the senders. For example, if the senders are the
    clients [2, 5, 7], client 5 has the `sender_row` 1.
    """

    def __init__(
        self, runner: AlgorithmRunner, neighbourhood: Near, extras: dict[str, Tensor]
    ) -> None:
        """Prepare to decode; `extras` has the entries MASK, UPDATE and STALENESS."""
        self.runner = runner
        self.models = runner.models
        self.codec = runner.codec
        self.neighbourhood = neighbourhood
        self.extras = blocks.arrays(extras)
        self.weights = neighbourhood.weights.numpy()  # (receivers, senders)
        self.sender_ids: list[int] = neighbourhood.senders.tolist()

        # The caches, whose keys are sender rows, pay off only if several receivers read a sender.
        self._uses_caches = len(self.weights) > 1
        self._sent_cache: dict[int, _SentUpdate | None] = {}
        self._addressed_cache: dict[int, dict[str, Any]] = {}

    def updates_for(self, receiver_row: int, receiver: int) -> list[Update]:
        """Return new copies of the updates that reach the client `receiver`.

        Their weights sum to 1, and a gossip node's own update comes first.
        """
        weights = self.weights[receiver_row]
        arrivals = []
        for sender_row in np.flatnonzero(weights).tolist():
            if sender_row in self._sent_cache:
                sent = self._sent_cache[sender_row]
            else:
                sent = self._read_sender(sender_row)
            if self._uses_caches:
                self._sent_cache[sender_row] = sent
            if sent is None:
                continue
            items = self._delivered_items(sent, sender_row, receiver)
            if items is not None:
                staleness = int(self.extras[STALENESS][sender_row])
                sender = self.sender_ids[sender_row]
                arrivals.append(Arrival(sender, float(weights[sender_row]), items, staleness))
        return as_updates(self.runner, arrivals, receiver)

    def _read_sender(self, sender_row: int) -> _SentUpdate | None:
        """Return the still encoded update of one sender, or None if that client has not trained."""
        encoded = self.extras[UPDATE][sender_row]
        if is_empty(encoded):
            return None
        received = self.neighbourhood.received  # It also has the tensors that were not sent.
        flags = zip(self.models.names, self.extras[MASK][sender_row].tolist(), strict=True)
        tensors = {
            name: received[name][sender_row : sender_row + 1] for name, is_sent in flags if is_sent
        }
        unordered = self.models.state_dict(tensors)
        # Without `keys`, `with_frozen` only sorts the state dict into the module's order.
        trained_weights = self.models.with_frozen(unordered, keys=())

        # Most updates have only a model. Their encoded items are always the same bytes, which need
        # not be decoded. `encoded` may be padded to the length of another sender's row, so only its
        # beginning is compared.
        model_only = self.runner.model_only_update[0]
        if encoded[: len(model_only)].tobytes() == model_only.tobytes():
            return _SentUpdate(None, trained_weights)
        return _SentUpdate(encoded, trained_weights)

    def _delivered_items(
        self, sent: _SentUpdate, sender_row: int, receiver: int
    ) -> dict[str, Any] | None:
        """Return the items of a sender's update that reach a receiver, or None if none does."""
        # 1. Decode the items. Every receiver normally needs its own copy, because its hook may
        # change them. An addressed item such as `fs.To({3: a, 5: b})` needs no copies, because only
        # client 3 gets a, and only client 5 gets b. If all items besides "model" are of this kind,
        # they are decoded only once.
        items = self._addressed_cache.get(sender_row)
        if items is None:
            encoded = sent.encoded_items
            items = {"model": {}} if encoded is None else self.codec.decode(encoded)
            if self._uses_caches and is_addressed(items):
                self._addressed_cache[sender_row] = items

        # 2. Keep the receiver's part of each addressed item, and all other items.
        arrived = delivered(items, receiver, is_sender=self.sender_ids[sender_row] == receiver)

        # 3. Replace the keys of the frozen weights by the complete state dict.
        if arrived and "model" in arrived:
            frozen_keys = arrived["model"]
            state = {key: value.clone() for key, value in sent.trained_weights.items()}
            arrived["model"] = self.models.with_frozen(state, frozen_keys) if frozen_keys else state
        return arrived


class _SentUpdate(NamedTuple):
    """One sender's update, in the two parts in which it travels."""

    encoded_items: np.ndarray | None
    """The sender's row of UPDATE, or None if the update has nothing besides `trained_weights`."""
    trained_weights: dict[str, Tensor]
    """The model's tensors that were sent, as a state dict."""
