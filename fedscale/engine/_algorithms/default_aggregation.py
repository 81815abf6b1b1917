"""Carry out the call of `super().aggregate(server, updates)` in an algorithm's `aggregate` hook.

The call applies the run's own aggregation, such as the weighted mean or the median, and any server
optimizer. These work on entries, which are named tensors with one row per client. The hook may have
dropped, edited or reweighted the updates, so their state dicts are first converted back to entries.
"""

from __future__ import annotations

from dataclasses import replace

import torch
from torch import Tensor

from fedscale.algorithms._runtime.parties import Server, Update
from fedscale.engine import blocks
from fedscale.engine._algorithms.arrivals import model_updates
from fedscale.engine._algorithms.runner import AlgorithmRunner
from fedscale.engine._exchange import only_averages
from fedscale.engine.aggregation import Combine, weighted_mean
from fedscale.engine.blocks import Entries
from fedscale.local.clients import Near
from fedscale.payload import Payload


class DefaultAggregation:
    """Applies the run's own aggregation for one receiver of a neighbourhood at a time."""

    def __init__(
        self, runner: AlgorithmRunner, neighbourhood: Near, old_entries: Payload, combine: Combine
    ) -> None:
        """Prepare the aggregation.

        Args:
            runner: its `models` converts between state dicts and entries.
            neighbourhood: the inputs of the aggregation for all receivers.
            old_entries: the receivers' entries before their hooks run.
            combine: the run's own aggregation, which takes a neighbourhood.
        """
        self.models = runner.models
        self.codec = runner.codec
        self.neighbourhood = neighbourhood
        self.old_entries = old_entries
        self.combine = combine
        # `combine` is skipped if it would only compute a weighted mean. A server optimizer corrects
        # that mean. So does a protocol whose step has `order="combine"`: it averages the untrained
        # models, and then adds each local update.
        has_correction = runner.run.server is not None or neighbourhood.step.order == "combine"
        self.skips_combine = only_averages(runner.context) and not has_correction

    def apply(
        self, server: Server, receiver_row: int, updates: list[Update], earlier: Entries
    ) -> Payload:
        """Apply the run's aggregation to `server.model`, and return all that it has changed.

        The hook may call `super().aggregate()` several times; `earlier` has what the previous calls
        have returned.
        """
        updates = model_updates(updates)  # those with a "model", sorted by sender
        own_model = self.codec.server_state_dict("aggregate", server)
        stacked_models = self._stacked_models(updates, own_model)
        if not stacked_models:
            return Payload()
        # This is a mixing matrix for a single receiver, with the shape (1, updates).
        weights = torch.tensor([[float(update.weight) for update in updates]], dtype=torch.float64)
        weights /= weights.sum()

        if self.skips_combine:
            merged = Payload()
            for name, values in stacked_models.items():
                merged[name] = weighted_mean(name, self.neighbourhood.step, weights, values)
        else:
            # The run's own rule, `combine`, reads its inputs from a neighbourhood. It gets a copy
            # that has only this receiver, and only the updates that the hook has chosen.
            single = self.neighbourhood
            if len(single.ids) > 1:
                single = single.one(receiver_row)
            # The rule must start from the receiver's current entries. Earlier calls may have
            # changed some of them, such as the momentum of a server optimizer.
            current = self.old_entries.at(slice(receiver_row, receiver_row + 1)) | earlier
            # The hook may also have edited `server.model`. `models.rows` converts its state dict to
            # one-row entries that are shaped like those of the initial model.
            current |= blocks.views(self.models.rows(own_model, like=self.models.initial))
            inputs = replace(
                single,
                before=current,
                # A server does not train, so its entries are the same before and after training.
                payload=current if single.on_server else single.payload,
                received=stacked_models,
                weights=weights,
                senders=torch.tensor([update.client_id for update in updates]),
            )
            merged = self.combine(inputs, Payload())  # No entry has been averaged in advance.
        server.model.load_state_dict(self.models.state_dict(merged), strict=False)
        return merged

    def _stacked_models(self, updates: list[Update], own: dict[str, Tensor]) -> Payload:
        """Convert the updates' models to entries with one row per update.

        An update may have only part of the model. A tensor that no update has is left out. If only
        some updates lack a tensor, their rows are taken from the receiver's `own` state dict.
        """
        to_entries = self.models.factory.to_entries  # This converts a state dict to entries.
        models = []
        for update in updates:
            # The hook may have edited the update, so `checked` compares its keys and shapes with
            # those of the run's model. The empty `like` allows no other shapes, and the second
            # argument names the value in error messages.
            state = self.models.checked(update["model"], 'update["model"]', like={})
            models.append(blocks.views(to_entries(state)))  # `views` returns tensors on the CPU.
        names = [
            name for name in self.neighbourhood.received if any(name in model for model in models)
        ]
        if any(name not in model for model in models for name in names):
            unchanged = blocks.views(to_entries(own))
            models = [unchanged | model for model in models]
        stacked = Payload()
        for name in names:
            stacked[name] = torch.stack([model[name] for model in models]).contiguous()
        return stacked
