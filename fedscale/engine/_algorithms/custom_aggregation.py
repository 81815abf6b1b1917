"""Aggregate the updates of an `Algorithm`, by the run's own rule or by its `aggregate` hook.

`aggregate_updates` chooses between the two. The receivers of the updates are either a central
server or a group of gossip nodes. A typical hook looks like this:

    def aggregate(self, server, updates):
        super().aggregate(server, updates)  # This loads the mean into `server.model`.
        server.state["losses"] = [update["loss"] for update in updates]

The hook thus works with a module and with Python values. The engine instead keeps everything as
entries, which are named tensors with one row per client. Each tensor of the model is one entry, and
a Python value such as `server.state` is one entry whose rows hold its encoded bytes.

`_CustomAggregation` converts between the two forms. For each receiver, `_updates` decodes the
updates, and `_call_hook` runs the hook and turns its effects back into entries. `_apply_default`
implements the call of `super().aggregate()`.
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
    """Return the receivers' new entries as a `Payload`, which is a dict of tensors.

    Args:
        runner: runs the algorithm's hooks on this worker.
        report: collects the hook's logs and costs.
        neighbourhood: the inputs of the aggregation, which has these attributes:

            - `ids` and `senders` are the client IDs of the receivers and of the senders.
            - `weights` is the mixing matrix, with the shape (receivers, senders).
            - `before` has the receivers' entries from before local training.
            - `payload` has the receivers' entries from after local training.
            - `received` has the entries that the senders have sent.

        means: the entries that the workers have already averaged for a server.
        combine: the run's own aggregation. It takes a neighbourhood and `means`, and returns the
            receivers' new entries.
    """
    # Besides its model, a client sends up to three entries whose names start with `UPLOADS`:
    #
    # - MASK says which of the model's tensors the client has included in its update.
    # - UPDATE has the update's other items, such as {"loss": 0.3}, as encoded bytes.
    # - STALENESS is the update's age in an asynchronous run.
    #
    # They are moved to `extras`, so that only the model stays in `received`.
    received = neighbourhood.received
    extras = {name: received.pop(name) for name in list(received) if name.startswith(UPLOADS)}
    if not runner.has_custom_aggregate:
        return _aggregate_without_hook(runner, neighbourhood, extras, means, combine)

    # Transforms are the privacy, compression and attack components. They may replace the models
    # that the hook will see, as compressed gossip does.
    for transform in transforms(runner.run):
        transform._before_custom_merge(neighbourhood)
    return _CustomAggregation(runner, report, neighbourhood, extras, combine).result()


def _aggregate_without_hook(
    runner: AlgorithmRunner,
    neighbourhood: Near,
    extras: dict[str, Tensor],
    means: Payload,
    combine: Combine,
) -> Payload:
    """Apply the run's own aggregation, but keep the tensors that no sender has sent."""
    # A sender's row of MASK has a 1 for each model tensor that it has sent, and otherwise a 0.
    # `mask` is the weighted mean of these rows, with the shape (receivers, tensors), and so is zero
    # for a tensor that nobody has sent. For a server, the workers may already have computed it.
    mask = means.pop(MASK) if MASK in means else neighbourhood.weights.float() @ extras[MASK]
    merged = combine(neighbourhood, means)
    # The mask is ignored under a transform that protects everything a client sends, as privacy
    # does. Otherwise, a receiver keeps its own value of each tensor that nobody has sent to it.
    takes_all_merged = runner.protects_whole_message or (mask > 0).all()
    if not takes_all_merged:
        # `was_sent` has one flag per receiver, which is broadcast over the tensor's other axes.
        for name, was_sent in zip(runner.models.names, (mask > 0).T, strict=True):
            if name in merged and not was_sent.all():
                is_new = was_sent.view(-1, *[1] * (merged[name].ndim - 1))
                merged[name] = torch.where(is_new, merged[name], neighbourhood.payload[name])
    if neighbourhood.on_server:
        # All clients adopt a server's result, so it includes SERVER, the encoded `server.state`.
        return merged | neighbourhood.payload.only(SERVER)
    if MASK in extras and not extras[MASK].all():
        _replace_unsent_terms(runner, neighbourhood, extras[MASK] > 0, merged)
    return merged


def _replace_unsent_terms(
    runner: AlgorithmRunner, neighbourhood: Near, is_sent: Tensor, merged: Payload
) -> None:
    """Correct the gossip means in `merged` of the tensors that only some neighbours have sent.

    The aggregation has read each neighbour's whole model. A node cannot know an unsent tensor, so
    its own takes that place in the mean. `is_sent` has the shape (senders, tensors).
    """
    step = neighbourhood.step
    # A term can be replaced afterwards only in a plain weighted mean of the trained models.
    is_plain_mean = (
        only_averages(runner.context) and step.order == "adapt" and step.update_scales is None
    )
    is_link = neighbourhood.weights != 0  # (receivers, senders)
    for name, has_sent in zip(runner.models.names, is_sent.T, strict=True):
        # A receiver to which nobody has sent the tensor has already kept its own.
        has_received = (is_link & has_sent).any(1, keepdim=True)
        unsent_links = (is_link & ~has_sent & has_received).nonzero().tolist()
        if name not in merged or not unsent_links:
            continue
        merged[name] = merged[name].clone()  # Its rows may share their memory.
        for receiver, sender in unsent_links:
            own = neighbourhood.before[name][receiver]
            unsent = neighbourhood.received[name][sender]
            if is_plain_mean:
                weight = float(neighbourhood.weights[receiver, sender])
                merged[name][receiver] += weight * (own - unsent)
            elif not own.equal(unsent):
                runner.context.warnings.add(advice.UNSENT_TENSORS)


class _SentUpdate(NamedTuple):
    """The dict that a sender's `client_update` has returned, in the form in which it travels."""

    items: np.ndarray | None
    """The encoded items besides the model's tensors, or None if the update has only a model."""
    model: dict[str, Tensor]
    """The model's tensors that were sent, as a state dict."""


class _CustomAggregation:
    """Calls `aggregate` for each receiver of a neighbourhood, with its senders' updates.

    The entries of the receivers are indexed by `receiver_row`, and those of the senders by
    `sender_row`. For example, if the senders are the clients [2, 5, 7], client 5 has the row 1.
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
        self.models = runner.models  # This converts between state dicts and entries.
        self.hooks = runner.hooks  # This calls hooks, and encodes and decodes their values.
        self.report = report
        self.neighbourhood = neighbourhood
        self.combine = combine
        self.extras = blocks.arrays(extras)  # `arrays` converts tensors to NumPy arrays.
        self.weights = neighbourhood.weights.numpy()
        self.sender_ids: list[int] = neighbourhood.senders.tolist()

        # `self.before` has the receivers' entries as they are before the hook runs. A hook expects
        # `server.model` to be the model from before local training, so that is the basis. The
        # stored state must be up to date, however, so three entries come from after training:
        #
        # - SERVER holds `server.state`.
        # - CLIENT holds a gossip node's `server.client.state`.
        # - NODE_OPTIMIZERS holds the state of the optimizers that a node's hook created earlier.
        self.before = neighbourhood.before | neighbourhood.payload.only(SERVER)
        self.before |= neighbourhood.payload.only(CLIENT, NODE_OPTIMIZERS)
        self.before_arrays = blocks.arrays(self.before)

        self.new_models: dict[str, Tensor] = {}
        """The model entries of the result. Each call of the hook fills in its receiver's row."""
        self.senders: dict[int, _SentUpdate | None] = {}
        """A cache of the senders' still encoded updates, by sender row."""
        self.addressed: dict[int, dict[str, Any]] = {}
        """A cache of the decoded updates that need no copy for each receiver, by sender row."""

        # `_apply_default` has a shortcut for runs whose own aggregation is only a weighted mean. A
        # server optimizer (`run.server`) corrects that mean. So does a protocol whose step has
        # `order="combine"`: it averages the untrained models, and then adds each local update.
        has_correction = self.run.server is not None or neighbourhood.step.order == "combine"
        self.is_plain_mean = only_averages(runner.context) and not has_correction

    def result(self) -> Payload:
        """Return the new tensors and state of all receivers."""
        count = len(self.neighbourhood.ids)
        with self.hooks.session():
            changes = [self._call_hook(receiver_row) for receiver_row in range(count)]

        # The result always has the model and the server's state. They start with their old values.
        initial_names = (*self.neighbourhood.received, SERVER)
        result = Payload({name: self.before[name] for name in initial_names})
        # `changes` has one dict per receiver, with the entries that its hook has changed. Each such
        # entry is rebuilt from the changed rows and the other receivers' old rows.
        changed_names = dict.fromkeys(name for changed in changes for name in changed)
        for name in changed_names:
            if name in self.new_models:  # The changed rows of a model tensor are already in place.
                result[name] = self._completed_tensor(name, changes)
            elif name in result:  # For example, this is the server's state.
                result[name] = _stacked_state(name, changes, old=self.before[name])
            else:  # This is other state, such as CLIENT. If it is new, it has no old rows.
                old = self.neighbourhood.payload.get(name)
                result[name] = _stacked_state(name, changes, old)
        self._check_finite()
        # The entry UPDATE holds the encoded updates. They have been used, so it is reset to EMPTY,
        # which is the encoding of no value.
        return result | {UPDATE: torch.tensor(EMPTY).expand(count, -1)}

    def _completed_tensor(self, name: str, changes: list[Entries]) -> Tensor:
        """Return a new model tensor, with the old rows of the receivers that did not write it."""
        tensor = self.new_models[name]
        for receiver_row, changed in enumerate(changes):
            if name not in changed:
                tensor[receiver_row] = self.before[name][receiver_row]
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

    def _call_hook(self, receiver_row: int) -> Entries:
        """Call the hook for one receiver, and return the entries that it has changed."""
        runner = self.runner
        neighbourhood = self.neighbourhood

        # 1. Collect the updates. `receiver` is a client ID, for which a central server uses 0.
        has_central_server = self.run.regime.server
        receiver = 0 if has_central_server else neighbourhood.ids[receiver_row]
        updates = self._updates(receiver_row, receiver)
        if not updates:
            return {}
        # The hook may edit the updates, so step 4 needs these two facts from before the call.
        has_models = any(update.get("model") for update in updates)
        given_weights = weights_of(updates)  # This is {sender ID: mixing weight}.

        # 2. Build the hook's `server` argument. `runner.server` returns a `Server` whose `model`
        # and `state` come from the given entries. In gossip, every node has such a server.
        own_entries = {
            name: rows[receiver_row : receiver_row + 1] for name, rows in self.before_arrays.items()
        }
        server = runner.server(neighbourhood.step, own_entries, "aggregate", node=receiver)
        # A `Server` refuses assignments to its private attributes, so they go through this dict.
        server_attributes = vars(server)
        if NODE_OPTIMIZERS in own_entries:
            # An optimizer that the hook creates resumes from the state in `server._moments`.
            server_attributes["_moments"] = self.hooks.decode(own_entries[NODE_OPTIMIZERS])

        # 3. Call the hook. If it calls `super().aggregate(server, chosen)`, the base class passes
        # `chosen` on to `server._aggregate`, which is the following function.
        changed_by_super: Entries = {}
        applied_weights: list[dict[int, float]] = []  # the senders' weights in each such call

        def default_aggregate(chosen: list[Update]) -> None:
            with server._activity.uncounted():  # The run's own rule takes no simulated time.
                changed_by_super.update(
                    self._apply_default(server, receiver_row, chosen, earlier=changed_by_super)
                )
            applied_weights.append(weights_of(chosen))

        server_attributes["_aggregate"] = default_aggregate
        with runner.counting_operations(server):  # Simulated time needs the hook's FLOPs.
            self.hooks.call("aggregate", server, receiver, updates)
        del server_attributes["_aggregate"]  # The reference cycle would keep the model alive.

        # 4. Check how the hook has aggregated. An algorithm may exchange messages several times per
        # round. An exchange that carries no models then need not aggregate, and is not checked.
        exchanges_per_round = neighbourhood.step._position.exchanges
        if has_models or exchanges_per_round == 1:
            # This list has the run's aggregation rule, unless it is the weighted mean, and any
            # server optimizer. These components take effect only through `super().aggregate()`.
            components_needing_super = runner.default_aggregation
            has_called_super = bool(applied_weights)
            if components_needing_super and not has_called_super:
                problem = f"{components_needing_super[0].as_setting} was not applied"
                raise self.hooks.error(
                    "aggregate", f"{problem}; call super().aggregate() in every round"
                )
            # If a node has replaced the graph's weights, the results omit the graph's mixing rate.
            self.report.has_own_weights |= replaces_weights(runner, given_weights, applied_weights)

        # 5. Record the hook's logs and costs, but only once for a central server. Such a server
        # normally has a single row, that of client 0. If a custom component needs all clients at
        # once, every client has a row and repeats the server's work. The repetitions write to a
        # report that is discarded.
        repeats_central_server = neighbourhood.ids[receiver_row] != receiver
        report = StageReport() if repeats_central_server else self.report
        # `finish` adds the logs and costs to `report`. It returns the entry SERVER if the hook has
        # changed `server.state`, and the entry CLIENT if it has changed `server.client.state`.
        changed_state = runner.finish("aggregate", server, receiver, report)

        # 6. Store the model. `server.model` is a cached property, so it is among the attributes
        # only if the hook has used it.
        written_rows = {}
        if "model" in server_attributes:
            state_dict = self.hooks.server_state_dict("aggregate", server)
            # `write` copies the state dict to the receiver's row of `new_models`, and returns the
            # written rows. It first creates any missing entry, with `count` rows that are shaped
            # like the row in `own_entries`.
            count = len(neighbourhood.ids)
            written_rows = self.models.write(
                state_dict, own_entries, self.new_models, receiver_row, count
            )

        # 7. Warn if the hook has stored its result neither in the model nor in the state.
        should_change_model = has_models and not changed_state
        if should_change_model and self._ignored_its_senders(receiver_row, written_rows):
            runner.context.warnings.add(advice.UNCHANGED_SERVER)
        return changed_by_super | written_rows | changed_state | self._moments_to_store(server)

    def _moments_to_store(self, server: Server) -> Entries:
        """Return the entry with the state of a gossip node's optimizers, or {} to discard it."""
        # As for the optimizers of `client_update`, the state is needed if the protocol keeps it for
        # the next step (`remember`), or the user keeps it between rounds (`carry`).
        is_needed = self.neighbourhood.step.remember or self.run.optimizer.carry
        if self.run.regime.server or not is_needed:
            return {}
        moments = server._new_moments()  # It is {} if none of the hook's optimizers has a state.
        if not moments:
            return {}
        encoded, _size = self.hooks.encode("aggregate", moments, "optimizer")
        return {NODE_OPTIMIZERS: encoded}

    def _ignored_its_senders(self, receiver_row: int, written: dict[str, Tensor]) -> bool:
        """Return whether a receiver has kept its model, although it has received other ones."""
        has_changed = any(
            not self.before[name][receiver_row].equal(value.cpu())
            for name, value in written.items()
        )
        if has_changed:
            return False
        sender_rows = np.flatnonzero(self.weights[receiver_row])
        return any(
            not torch.allclose(received[sender_row], self.before[name][receiver_row])
            for name, received in self.neighbourhood.received.items()
            for sender_row in sender_rows
        )

    def _updates(self, receiver_row: int, receiver: int) -> list[Update]:
        """Return new copies of the updates that reach a receiver; a node's own comes first."""
        weights = self.weights[receiver_row]
        arrivals = []
        for sender_row in np.flatnonzero(weights).tolist():
            items = self._delivered_items(sender_row, receiver)
            if items is not None:
                staleness = int(self.extras[STALENESS][sender_row])  # the age in server updates
                sender = self.sender_ids[sender_row]
                arrivals.append(Arrival(sender, float(weights[sender_row]), items, staleness))
        # `as_updates` builds the hook's `Update` objects, with weights that sum to 1.
        return as_updates(self.runner, arrivals, receiver)

    def _delivered_items(self, sender_row: int, receiver: int) -> dict[str, Any] | None:
        """Return the items of a sender's update that reach a receiver, or None if none does."""
        # The two caches pay off only if several receivers read the same sender.
        has_several_receivers = len(self.weights) > 1
        if sender_row in self.senders:
            sent = self.senders[sender_row]
        else:
            sent = self._read_sender(sender_row)
        if has_several_receivers:
            self.senders[sender_row] = sent
        if sent is None:
            return None

        # Every receiver normally decodes its own copy of the items, because its hook may change
        # them. An addressed item such as `fs.To({3: a, 5: b})` needs no copies, because only client
        # 3 gets a, and only client 5 gets b. `is_addressed` is true if all items besides "model"
        # are of this kind, and the update is then decoded only once.
        items = self.addressed.get(sender_row)
        if items is None:
            items = {"model": {}} if sent.items is None else self.hooks.decode(sent.items)
            if has_several_receivers and is_addressed(items):
                self.addressed[sender_row] = items

        # `delivered` keeps the receiver's part of each `fs.To` item, and all other items.
        arrived = delivered(items, receiver, is_sender=self.sender_ids[sender_row] == receiver)
        if arrived and "model" in arrived:
            # The encoded items do not contain the model's tensors. For a model with a frozen
            # embedding and a trained head, the model is put together as follows:
            #
            # - `sent.model` has the trained tensors, {"fc.weight": tensor}.
            # - `arrived["model"]` only names the frozen tensors, {"embed.weight": None}.
            # - `models.with_frozen` adds the values of those, which every client already has.
            #
            # The complete state dict then replaces the names in `arrived["model"]`.
            frozen_keys = arrived["model"]
            state = {key: value.clone() for key, value in sent.model.items()}
            arrived["model"] = self.models.with_frozen(state, frozen_keys) if frozen_keys else state
        return arrived

    def _read_sender(self, sender_row: int) -> _SentUpdate | None:
        """Return the update of one sender, or None if that client has not trained."""
        encoded = self.extras[UPDATE][sender_row]
        if is_empty(encoded):
            return None
        received = self.neighbourhood.received
        # `received` has a row of every model tensor for every sender. MASK says which of them this
        # sender has really sent, with one flag for each of `models.names`.
        flags = zip(self.models.names, self.extras[MASK][sender_row].tolist(), strict=True)
        tensors = {
            name: received[name][sender_row : sender_row + 1] for name, is_sent in flags if is_sent
        }
        unordered = self.models.state_dict(tensors)
        # `with_frozen` adds the frozen weights named in `keys`, and sorts the state dict into the
        # module's order. Only the sorting is needed here.
        model = self.models.with_frozen(unordered, keys=())

        # Most updates have only a model. Their encoded items are always the same bytes, which the
        # runner has stored as an array of shape (1, bytes), so they need not be decoded. `encoded`
        # may be padded to the length of another sender's row, so only its beginning is compared.
        model_only = self.runner.model_only_update[0]
        if encoded[: len(model_only)].tobytes() == model_only.tobytes():
            return _SentUpdate(None, model)
        return _SentUpdate(encoded, model)

    def _apply_default(
        self, server: Server, receiver_row: int, updates: list[Update], earlier: Entries
    ) -> Payload:
        """Apply the run's aggregation to `server.model`, and return all that it has changed.

        The hook may call `super().aggregate()` several times; `earlier` has what the previous calls
        have returned.
        """
        updates = model_updates(updates)  # those with a "model", sorted by sender
        own_model = self.hooks.server_state_dict("aggregate", server)
        received = self._stacked_models(updates, own_model)
        if not received:
            return Payload()
        # This is a mixing matrix for a single receiver, with the shape (1, updates).
        weights = torch.tensor([[float(update.weight) for update in updates]], dtype=torch.float64)
        weights /= weights.sum()

        if self.is_plain_mean:
            merged = Payload()
            for name, values in received.items():
                merged[name] = weighted_mean(name, self.neighbourhood.step, weights, values)
        else:
            # The run's own rule, `combine`, reads its inputs from a neighbourhood. It gets a copy
            # that has only this receiver, and only the updates that the hook has chosen.
            single = self.neighbourhood
            if len(single.ids) > 1:
                single = single.one(receiver_row)
            # The rule must start from the receiver's current entries. Earlier calls may have
            # changed some of them, such as the momentum of a server optimizer.
            current = self.before.at(slice(receiver_row, receiver_row + 1)) | earlier
            # The hook may also have edited `server.model`. `models.rows` converts its state dict to
            # one-row entries that are shaped like those of the initial model.
            current |= blocks.views(self.models.rows(own_model, like=self.models.initial))
            inputs = replace(
                single,
                before=current,
                # A server does not train, so its entries are the same before and after training.
                payload=current if single.on_server else single.payload,
                received=received,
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


def _stacked_state(name: str, changes: list[Entries], old: Tensor | None) -> Tensor:
    """Return an entry with one row per receiver: its new value, or else its row of `old`."""
    rows = []
    for receiver_row, changed in enumerate(changes):
        if name in changed:
            rows.append(np.asarray(changed[name]))
        elif old is not None:
            rows.append(np.asarray(old[receiver_row : receiver_row + 1]))
        else:
            rows.append(EMPTY)
    return torch.from_numpy(blocks.stack(rows))  # `stack` pads the rows to a common length.
