"""Carry out the call of `super().aggregate(server, updates)` in an algorithm's `aggregate` hook.

The call applies the run's own aggregation, such as the weighted mean or the median, and any server
optimizer. It deals with models in two forms:

- The hook sees state dicts, such as `{"fc.weight": (10, 64)}`, and may have dropped, edited or
  reweighted them.
- The aggregation works on entries, the engine's tensors with one row per client, such as
  `{"head.weight": (clients, 10, 64)}`. A `Payload` is a dictionary of entries.

The state dicts are therefore converted to entries, aggregated, and converted back.
"""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from fedscale.algorithms.runtime.parties import Server, Update
from fedscale.core.payload import Payload
from fedscale.engine import blocks
from fedscale.engine.algorithm.arrivals import model_updates
from fedscale.engine.algorithm.runner import AlgorithmRunner
from fedscale.engine.blocks import Entries
from fedscale.engine.rounds.aggregation import Combine, weighted_means
from fedscale.engine.rounds.exchange import only_averages
from fedscale.local.clients import Near

_StateDict = dict[str, Tensor]


class DefaultAggregation:
    """Applies the run's own aggregation for one receiver of a neighbourhood at a time."""

    def __init__(
        self, runner: AlgorithmRunner, neighbourhood: Near, old_entries: Payload, combine: Combine
    ) -> None:
        """Prepare the aggregation.

        Args:
            runner: calls the hooks of the run's algorithm.
            neighbourhood: the inputs of the aggregation for all receivers.
            old_entries: the receivers' entries before their hooks run.
            combine: the run's own aggregation, which takes a neighbourhood.
        """
        self.converter = runner.models
        """Converts between state dicts and entries."""
        self.codec = runner.codec
        self.neighbourhood = neighbourhood
        self.old_entries = old_entries
        self.combine = combine
        is_on_gpu = any(map(blocks.is_on_gpu, old_entries.values()))
        self.device = runner.context.device if is_on_gpu else "cpu"
        # `combine` is skipped if it would only compute a weighted mean. A server optimizer corrects
        # that mean. So does a protocol whose step has `order="combine"`: it averages the untrained
        # models, and then adds each local update.
        has_correction = runner.run.server is not None or neighbourhood.step.order == "combine"
        self.skips_combine = only_averages(runner.context) and not has_correction

    def apply(
        self, server: Server, receiver_row: int, updates: list[Update], earlier: Entries
    ) -> Payload:
        """Apply the run's aggregation to `server.model`, and return the entries that it has set.

        The hook may call `super().aggregate()` several times; `earlier` has what the previous calls
        have returned.
        """
        updates = model_updates(updates)  # those with a "model", sorted by sender
        own_state_dict = self.codec.server_state_dict("aggregate", server)
        received_entries = self._received_entries(updates, own_state_dict)
        if not received_entries:
            return Payload()
        # This is a mixing matrix for a single receiver, with the shape (1, updates).
        mixing = torch.tensor([[float(update.weight) for update in updates]], dtype=torch.float64)
        mixing /= mixing.sum()

        if self.skips_combine:
            # The server's model is checked after the hook.
            step = self.neighbourhood.step
            new_entries = weighted_means(step, mixing, received_entries, are_finite=True)
        else:
            # The rule sees only this receiver, and only the updates that the hook has chosen.
            neighbourhood = replace(
                self._receiver_alone(receiver_row, own_state_dict, earlier),
                received=received_entries,
                weights=mixing,
                senders=torch.tensor([update.client_id for update in updates]),
            )
            new_entries = self.combine(neighbourhood, Payload())  # Nothing is averaged in advance.
        server.model.load_state_dict(self.converter.state_dict(new_entries), strict=False)
        return new_entries

    def _receiver_alone(self, row: int, own_state_dict: _StateDict, earlier: Entries) -> Near:
        """Return the neighbourhood of one receiver, with its entries as they are now.

        Earlier calls may have changed some entries, such as the momentum of a server optimizer, and
        the hook may have edited `server.model`.
        """
        alone = self.neighbourhood
        if len(alone.ids) > 1:
            alone = alone.one(row)
        model_entries = self.converter.rows(own_state_dict, like=self.converter.initial)
        own_entries = self.old_entries.at(slice(row, row + 1)) | earlier
        own_entries |= blocks.views(model_entries, self.device)
        # A server does not train, so its entries are the same before and after training.
        after_training = own_entries if alone.on_server else alone.payload
        return replace(alone, before=own_entries, payload=after_training)

    def _received_entries(self, updates: list[Update], own_state_dict: _StateDict) -> Payload:
        """Convert the updates' state dicts to entries with one row per update.

        An update may have only part of the model. A tensor that no update has is left out. If only
        some updates lack a tensor, the receiver's own takes its place.
        """
        sent = []
        for update in updates:
            # The hook may have edited the update, so `checked` compares its keys and shapes with
            # those of the run's model. The empty `like` allows no other shapes, and the second
            # argument names the value in error messages.
            state_dict = self.converter.checked(update["model"], 'update["model"]', like={})
            sent.append(self._by_entry_name(state_dict))
        sent_names = {name for tensors in sent for name in tensors}
        names = [name for name in self.neighbourhood.received if name in sent_names]
        if any(name not in tensors for tensors in sent for name in names):
            own_tensors = self._by_entry_name(own_state_dict)
            sent = [own_tensors | tensors for tensors in sent]
        entries = Payload()
        for name in names:
            entries[name] = torch.stack([tensors[name] for tensors in sent]).contiguous()
        return entries

    def _by_entry_name(self, state_dict: _StateDict) -> Payload:
        """Return one model's tensors on `device`, under the names of their entries."""
        return blocks.views(self.converter.factory.to_entries(state_dict), self.device)
