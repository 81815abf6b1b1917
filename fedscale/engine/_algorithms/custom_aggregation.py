"""Aggregate the updates of an `Algorithm`, by the run's own rule or by its `aggregate` hook.

`aggregate_updates` chooses between the two. `_CustomAggregation` calls the hook once per receiver
(`_call_hook`) with the decoded updates (`_updates`). If the hook calls `super().aggregate()`,
`_apply_default` applies the run's own rule.

A neighbourhood describes one aggregation. Its receivers (`ids`) are a central server or a group of
gossip nodes, and `weights` is their (receivers, senders) mixing matrix. `before` and `payload` have
the receivers' entries before and after local training, and `received` has the senders'. Each is a
dict of tensors with one row per client. Below, `place` indexes the receivers and `row` the senders.

The `extras` are the entries that accompany a model: MASK marks the tensors that were sent, UPDATE
has the update's other items, and STALENESS its age in server updates. SERVER, CLIENT and
NODE_OPTIMIZERS are the encoded `server.state`, `client.state` and optimizer state ("moments") of a
receiver. EMPTY is the encoding of no value.
"""

from __future__ import annotations

import cmath
from dataclasses import replace
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms._runtime import advice
from fedscale.algorithms._runtime.addressing import delivered, is_addressed
from fedscale.algorithms._runtime.entries import (
    CLIENT,
    MASK,
    NODE_OPTIMIZERS,
    SERVER,
    STALENESS,
    UPDATE,
    UPLOADS,
)
from fedscale.algorithms._runtime.parties import Server, Update
from fedscale.algorithms._runtime.values import EMPTY, is_empty
from fedscale.engine import blocks
from fedscale.engine._algorithms.runner import AlgorithmRunner
from fedscale.engine._algorithms.updates import (
    Arrival,
    as_updates,
    model_updates,
    replaces_weights,
    weights_of,
)
from fedscale.engine._exchange import only_averages
from fedscale.engine.aggregation import Combine, weighted_mean
from fedscale.engine.blocks import Entries
from fedscale.engine.rows import StageReport
from fedscale.local.clients import Near
from fedscale.payload import Payload
from fedscale.updates._transform import transforms


def aggregate_updates(
    runner: AlgorithmRunner,
    report: StageReport,
    neighbourhood: Near,
    means: Payload,
    combine: Combine,
) -> Payload:
    """Return the receivers' new tensors; `combine` is the run's own aggregation."""
    # `means` has the tensors that the workers have already averaged for a server.
    received = neighbourhood.received
    extras = {name: received.pop(name) for name in list(received) if name.startswith(UPLOADS)}
    if runner.has_custom_aggregate:
        # Compressed gossip, for example, replaces the models that the hook will see.
        for transform in transforms(runner.run):
            transform._before_custom_merge(neighbourhood)
        return _CustomAggregation(runner, report, neighbourhood, extras, combine).result()

    # The mean mask, (receivers, tensors), is zero where no sender has sent a tensor.
    mask = means.pop(MASK) if MASK in means else neighbourhood.weights.float() @ extras[MASK]
    merged = combine(neighbourhood, means)
    # A tensor that nobody has sent stays as it is, unless a transform such as privacy covers the
    # whole message.
    takes_all_merged = runner.protects_whole_message or (mask > 0).all()
    if not takes_all_merged:
        for name, was_sent in zip(runner.models.names, (mask > 0).T, strict=True):
            if name in merged and not was_sent.all():
                is_new = was_sent.view(-1, *[1] * (merged[name].ndim - 1))
                merged[name] = torch.where(is_new, merged[name], neighbourhood.payload[name])
    if neighbourhood.on_server:
        return merged | neighbourhood.payload.only(SERVER)
    return merged


class _SentUpdate(NamedTuple):
    """A sender's update before it is decoded; `items` is None if it has only a `model`."""

    items: np.ndarray | None
    model: dict[str, Tensor]


class _CustomAggregation:
    """Calls `aggregate` for each receiver of a neighbourhood, with its senders' updates.

    Attributes:
        models: converts between the module's state dicts and entries with one row per client.
        hooks: calls the algorithm's hooks, encodes and decodes their values, and builds errors.
        before: the receivers' models before training, and their current state.
        new_models: the tensors of the receivers' `server.model` after the hook.
        senders: by row, each sender's update, or None if it has none.
        addressed: by row, the decoded items of an update whose items besides "model" are all
            addressed to individual receivers with `fs.To`.
        is_plain_mean: whether the run's aggregation is a weighted mean and nothing else.
    """

    def __init__(
        self,
        runner: AlgorithmRunner,
        report: StageReport,
        neighbourhood: Near,
        extras: dict[str, Tensor],
        combine: Combine,
    ) -> None:
        self.runner = runner
        self.run = runner.run
        self.models = runner.models
        self.hooks = runner.hooks
        self.report = report
        self.neighbourhood = neighbourhood
        self.combine = combine
        self.extras = blocks.arrays(extras)
        self.weights = neighbourhood.weights.numpy()
        self.sender_ids: list[int] = neighbourhood.senders.tolist()
        self.before = neighbourhood.before | neighbourhood.payload.only(SERVER)
        self.before |= neighbourhood.payload.only(CLIENT, NODE_OPTIMIZERS)
        self.before_arrays = blocks.arrays(self.before)
        self.new_models: dict[str, Tensor] = {}
        self.senders: dict[int, _SentUpdate | None] = {}
        self.addressed: dict[int, dict[str, Any]] = {}
        # A server optimizer (`run.server`) changes the mean. So does the order "combine", which
        # averages the models from before training and then adds each client's local update.
        has_correction = self.run.server is not None or neighbourhood.step.order == "combine"
        self.is_plain_mean = only_averages(runner.context) and not has_correction

    def result(self) -> Payload:
        """Return the new tensors and state of all receivers."""
        count = len(self.neighbourhood.ids)
        with self.hooks.session():
            changes = [self._call_hook(place) for place in range(count)]

        # Start from the old model and server state, and replace what any receiver has changed.
        names = (*self.neighbourhood.received, SERVER)
        result = Payload({name: self.before[name] for name in names})
        for name in dict.fromkeys(name for changed in changes for name in changed):
            if name in self.new_models:
                result[name] = self._completed_tensor(name, changes)
            else:  # Other state, such as the encoded `client.state`
                source = self.before if name in result else self.neighbourhood.payload
                result[name] = _stacked_state(name, changes, old=source.get(name))
        self._check_finite()
        # The updates have been used, so their entry is emptied.
        return result | {UPDATE: torch.tensor(EMPTY).expand(count, -1)}

    def _completed_tensor(self, name: str, changes: list[Entries]) -> Tensor:
        """Return a new model tensor, with the old rows of the receivers that did not write it."""
        tensor = self.new_models[name]
        for place, changed in enumerate(changes):
            if name not in changed:
                tensor[place] = self.before[name][place]
        return tensor

    def _check_finite(self) -> None:
        """Raise an error if the hook has written NaN or an infinity to a model."""
        # A finite sum rules both out cheaply. `cmath` also accepts complex weights.
        if cmath.isfinite(sum(value.sum() for value in self.new_models.values())):
            return
        for name, value in blocks.arrays(self.new_models).items():
            # A buffer, such as an attention mask, may have been infinite from the start.
            if not (np.isfinite(value) | (value == self.before_arrays[name])).all():
                raise self.hooks.not_finite("aggregate", self.neighbourhood.step.round)

    def _call_hook(self, place: int) -> Entries:
        """Call the hook for one receiver, and return its new entries."""
        runner = self.runner
        neighbourhood = self.neighbourhood
        # Client 0 represents a central server.
        receiver = 0 if self.run.regime.server else neighbourhood.ids[place]
        updates = self._updates(place, receiver)
        if not updates:
            return {}
        has_models = any(update.get("model") for update in updates)

        # Build the hook's `server` from the receiver's row. Its attributes are set through `vars`,
        # because a `Server` refuses assignments.
        block = {name: rows[place : place + 1] for name, rows in self.before_arrays.items()}
        server = runner.server(neighbourhood.step, block, "aggregate", node=receiver)
        if NODE_OPTIMIZERS in block:
            vars(server)["_moments"] = self.hooks.decode(block[NODE_OPTIMIZERS])

        # Call the hook, and record what its calls of `super().aggregate()` do.
        default_entries: Entries = {}
        given_weights = weights_of(updates)  # by sender
        applied_weights: list[dict[int, float]] = []  # one dict per call

        def default_aggregate(chosen: list[Update]) -> None:
            with server._activity.uncounted():  # The run's own rule takes no simulated time.
                default_entries.update(self._apply_default(server, place, chosen, default_entries))
            applied_weights.append(weights_of(chosen))

        vars(server)["_aggregate"] = default_aggregate  # `super().aggregate()` calls this.
        with runner.counting_operations(server):
            self.hooks.call("aggregate", server, receiver, updates)
        del vars(server)["_aggregate"]  # The reference cycle would keep the model alive.

        # Check how the hook has aggregated. If a round has several exchanges of messages, those
        # without models need not aggregate.
        if has_models or neighbourhood.step._position.exchanges == 1:
            # `default_aggregation` lists the run's components, such as a robust rule, that act only
            # through `super().aggregate()`.
            if runner.default_aggregation and not applied_weights:
                problem = f"{runner.default_aggregation[0].as_setting} was not applied"
                raise self.hooks.error(
                    "aggregate", f"{problem}; call super().aggregate() in every round"
                )
            # The results describe the graph's mixing weights only if the nodes have used them.
            self.report.has_own_weights |= replaces_weights(runner, given_weights, applied_weights)

        # Collect the hook's logs, state and model. If all clients are processed at once, each
        # repeats the aggregation of a central server, and only client 0's logs and costs count.
        is_repetition = neighbourhood.ids[place] != receiver
        report = StageReport() if is_repetition else self.report
        changed_state = runner.finish("aggregate", server, receiver, report)
        written = {}
        if "model" in vars(server):  # Otherwise, the hook has not used the model.
            model = self.hooks.server_state_dict("aggregate", server)
            count = len(neighbourhood.ids)
            # This copies the model to the row `place` of `new_models`, and returns that row.
            written = self.models.write(model, block, self.new_models, place, count)
        if has_models and not changed_state and self._ignored_its_senders(place, written):
            runner.context.warnings.add(advice.UNCHANGED_SERVER)
        return default_entries | written | changed_state | self._moments_to_store(server)

    def _moments_to_store(self, server: Server) -> Entries:
        """Return the state of a node's optimizers, if it lasts as long as in `client_update`."""
        # Either flag means that a later step continues with the same optimizer state.
        is_needed = self.neighbourhood.step.remember or self.run.optimizer.carry
        if self.run.regime.server or not is_needed:
            return {}
        moments = server._new_moments()
        if not moments:
            return {}
        return {NODE_OPTIMIZERS: self.hooks.encode("aggregate", moments, "optimizer")[0]}

    def _ignored_its_senders(self, place: int, written: dict[str, Tensor]) -> bool:
        """Return whether a receiver has kept its model, although it has received other ones."""
        has_changed = any(
            not self.before[name][place].equal(value.cpu()) for name, value in written.items()
        )
        if has_changed:
            return False
        sender_rows = np.flatnonzero(self.weights[place])
        return any(
            not torch.allclose(received[row], self.before[name][place])
            for name, received in self.neighbourhood.received.items()
            for row in sender_rows
        )

    def _updates(self, place: int, receiver: int) -> list[Update]:
        """Return new copies of the updates that reach a receiver; a node's own comes first."""
        weights = self.weights[place]
        arrivals = []
        for row in np.flatnonzero(weights).tolist():
            items = self._delivered_items(row, receiver)
            if items is not None:
                staleness = int(self.extras[STALENESS][row])
                arrivals.append(
                    Arrival(self.sender_ids[row], float(weights[row]), items, staleness)
                )
        return as_updates(self.runner, arrivals, receiver)

    def _delivered_items(self, row: int, receiver: int) -> dict[str, Any] | None:
        """Return the items of a sender's update that reach a receiver, or None if none does."""
        # `senders` and `addressed` are caches, which pay off only with several receivers.
        has_several_receivers = len(self.weights) > 1
        sent = self.senders[row] if row in self.senders else self._read_sender(row)
        if has_several_receivers:
            self.senders[row] = sent
        if sent is None:
            return None

        items = self.addressed.get(row)
        if items is None:
            items = {"model": {}} if sent.items is None else self.hooks.decode(sent.items)
            if has_several_receivers and is_addressed(items):  # One copy serves all receivers.
                self.addressed[row] = items
        # `delivered` keeps the receiver's part of each `fs.To` item, and all other items.
        arrived = delivered(items, receiver, is_sender=self.sender_ids[row] == receiver)
        if arrived and "model" in arrived:  # The model's tensors travel apart from the items.
            state = {key: value.clone() for key, value in sent.model.items()}
            frozen_keys = arrived["model"]  # The encoded item only names the frozen weights.
            arrived["model"] = self.models.with_frozen(state, frozen_keys) if frozen_keys else state
        return arrived

    def _read_sender(self, row: int) -> _SentUpdate | None:
        """Return the update of the sender in `row`, or None if that client has not trained."""
        encoded = self.extras[UPDATE][row]
        if is_empty(encoded):
            return None
        received = self.neighbourhood.received
        flags = zip(self.models.names, self.extras[MASK][row].tolist(), strict=True)
        tensors = {name: received[name][row : row + 1] for name, is_sent in flags if is_sent}
        # This adds no frozen weights, and only puts the keys into the module's order.
        model = self.models.with_frozen(self.models.state_dict(tensors), ())
        # An update with nothing but a model has a known encoding, and need not be decoded. Rows are
        # padded, so only their beginnings are compared.
        model_only = self.runner.model_only_update[0]
        if encoded[: len(model_only)].tobytes() == model_only.tobytes():
            return _SentUpdate(None, model)
        return _SentUpdate(encoded, model)

    def _apply_default(
        self, server: Server, place: int, updates: list[Update], earlier: Entries
    ) -> Payload:
        """Apply the run's aggregation to `server.model`, and return all that it has changed.

        `earlier` has the results of the previous calls within the same call of the hook.
        """
        updates = model_updates(updates)  # those with a "model", sorted by sender
        neighbourhood = self.neighbourhood
        own_model = self.hooks.server_state_dict("aggregate", server)
        received = self._stacked_models(updates, own_model)
        if not received:
            return Payload()
        weights = torch.tensor([[float(update.weight) for update in updates]], dtype=torch.float64)
        weights /= weights.sum()

        if self.is_plain_mean:
            merged = Payload()
            for name, values in received.items():
                merged[name] = weighted_mean(name, neighbourhood.step, weights, values)
        else:  # `combine` needs a neighbourhood with only this receiver and the chosen updates.
            if len(neighbourhood.ids) > 1:
                neighbourhood = neighbourhood.one(place)
            # The hook may have changed the model, or called the default aggregation before.
            current = self.before.at(slice(place, place + 1)) | earlier
            current |= blocks.views(self.models.rows(own_model, self.models.initial))
            inputs = replace(
                neighbourhood,
                before=current,
                payload=current if neighbourhood.on_server else neighbourhood.payload,
                received=received,
                weights=weights,
                senders=torch.tensor([update.client_id for update in updates]),
            )
            merged = self.combine(inputs, Payload())
        server.model.load_state_dict(self.models.state_dict(merged), strict=False)
        return merged

    def _stacked_models(self, updates: list[Update], own: dict[str, Tensor]) -> Payload:
        """Return the tensors that the updates' models have, with one row per update.

        The receiver's `own` state dict replaces those that only some of them leave out.
        """
        to_entries = self.models.factory.to_entries
        models = []
        for update in updates:
            state = self.models.checked(update["model"], 'update["model"]', {})
            models.append(blocks.views(to_entries(state)))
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


def _stacked_state(name: str, changes: list[Entries], old: Tensor | None) -> Tensor:
    """Return an entry with one row per receiver: its new value, or else its row of `old`."""
    rows = []
    for place, changed in enumerate(changes):
        if name in changed:
            rows.append(np.asarray(changed[name]))
        elif old is not None:
            rows.append(np.asarray(old[place : place + 1]))
        else:
            rows.append(EMPTY)
    return torch.from_numpy(blocks.stack(rows))
