"""Call an `Algorithm`'s `client_update` for a chunk of clients, one after another.

A chunk is the group of clients that a worker processes at a time. `ClientUpdates.results` passes
each client to `_train`, which calls the hook, or to `_rest` if the client does not train. Both
fill in the client's `LocalResult`. The results of consecutive clients are then joined where
possible, so that they pass through the rest of the round together.

The clients' state is stored as a block: a dict of named arrays, called entries, each with one row
per client or a single row that all share. There is an entry for each of the model's tensors. Other
values, such as `client.state`, are encoded as rows of bytes, under names such as `CLIENT`.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from functools import cached_property, partial
from itertools import groupby
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms._runtime import advice
from fedscale.algorithms._runtime.entries import (
    CLIENT,
    LOGS,
    MASK,
    OPTIMIZERS,
    SERVER,
    UPDATE,
    WEIGHTS,
)
from fedscale.algorithms._runtime.outcomes import has_values, untrained_module_warnings
from fedscale.algorithms._runtime.parties import Client
from fedscale.algorithms._runtime.values import EMPTY, is_empty
from fedscale.engine import blocks
from fedscale.engine._algorithms.runner import AlgorithmRunner, Inbox, as_notes
from fedscale.engine._algorithms.updates import check_update
from fedscale.engine.blocks import Entries
from fedscale.engine.deployment import model_entries
from fedscale.engine.errors import WORKER_ERRORS, ClientFailedError, failure_text
from fedscale.engine.rows import StageReport
from fedscale.engine.training import LocalResult
from fedscale.part import overrides_hook
from fedscale.records.state import Block
from fedscale.steps.step import Step
from fedscale.timing.fleet import step_samples

MAX_ENCODED_BYTES = 2**24
"""A chunk ends early once its clients' new state and updates have this size."""


@dataclass
class _ClientCall:
    """One client's part of a chunk.

    Attributes:
        place: the client's position in the chunk.
        block: its stored state, with one row per entry.
        result: what the engine gets back; `result.changed` has the entries with new values.
        written: the model tensors that its update contains, by entry name. They have been written
            to the client's row of `ClientUpdates.new_models`, and these are views of that row.
    """

    id: int
    place: int
    block: Entries
    result: LocalResult
    written: dict[str, Tensor] = field(default_factory=dict)

    @property
    def join_key(self) -> object:
        """A value that is equal for clients whose results can be joined."""
        result = self.result
        # Two fields can describe only a single client: `links`, the receivers of an update that
        # differs by receiver, and `counted`, the bytes that the hook has counted itself.
        if result.links is not None or result.counted is not None:
            return self.id  # No other client has this key.
        return (
            list(result.changed),
            list(self.written),
            result.withheld,  # the model tensors that the client does not send
            result.not_downloaded,  # the model tensors that it does not receive
            result.has_loss,
            result.download is None,  # whether its message is simply the global model
        )


class ClientUpdates:
    """Computes the updates of one chunk of clients in one step.

    A step is normally a whole round. If the clients exchange messages several times in a round,
    each of these exchanges is a step.
    """

    def __init__(
        self,
        runner: AlgorithmRunner,
        inbox: Inbox | None,
        step: Step,
        report: StageReport,
        ids: np.ndarray,
        block: Block,
    ) -> None:
        """Prepare the calls of the clients `ids`, whose stored state is `block`.

        Args:
            runner: creates the hooks' arguments. Its flags `has_custom_broadcast` and
                `has_custom_aggregate` say which hooks the algorithm overrides.
            inbox: the messages that a central server's custom `broadcast` has created, if any.
            step: the plan that says which clients train.
            report: collects the logs and costs of the calls.
        """
        self.runner = runner
        self.run = runner.run
        self.models = runner.models  # It converts between state dicts and a block's entries.
        self.hooks = runner.hooks  # It calls the hooks, and encodes their values as rows of bytes.
        self.inbox = inbox
        self.step = step
        self.report = report
        self.ids = ids
        self.block = block
        self.new_models: dict[str, Tensor] = {}
        """The model tensors of the updates, with one row for each client of the chunk."""

    def results(self) -> list[tuple[slice, LocalResult]]:
        """Process the clients in order; return a (slice of the chunk, joined result) per group.

        The slices stop before the end of the chunk if the results exceed `MAX_ENCODED_BYTES`.
        """
        is_active = self.step.cohort.at(self.ids).tolist()  # whether each client takes part
        # The model tensors are left out, because only a client that trains needs them.
        state = {name: rows for name, rows in self.block.items() if name not in self._stored_models}
        calls = []
        encoded_bytes = 0
        # The session observes the hooks' training, and restores the global random generators.
        with self.hooks.session():
            for place, client_id in enumerate(self.ids.tolist()):
                result = LocalResult(changed={}, loss=np.full(1, np.nan, np.float32))
                call = _ClientCall(client_id, place, _client_row(state, place), result)
                calls.append(call)
                try:
                    self._update_or_rest(call, is_active[place])
                except WORKER_ERRORS:  # These already have a complete message for the user.
                    raise
                except Exception as error:
                    text = failure_text(f"round {self.step.round}", [client_id], error)
                    raise ClientFailedError(text) from error
                encoded_bytes += sum(value.nbytes for value in result.changed.values())
                if encoded_bytes > MAX_ENCODED_BYTES:
                    break
        # A group consists of consecutive clients whose results can be joined.
        groups = groupby(calls, key=lambda call: call.join_key)
        return [self._joined(list(group)) for _, group in groups]

    def _joined(self, calls: list[_ClientCall]) -> tuple[slice, LocalResult]:
        """Return the part of the chunk that consecutive calls cover, and their joint result."""
        part = slice(calls[0].place, calls[-1].place + 1)
        joint = calls[0].result
        if len(calls) > 1:
            joint = _concatenate([call.result for call in calls])
        new_models = {name: self.new_models[name][part] for name in calls[0].written}
        joint.changed = new_models | joint.changed
        return part, joint

    @cached_property
    def _stored_models(self) -> Block:
        """The model tensors among the chunk's stored entries."""
        return model_entries(self.block)

    @cached_property
    def _start_models(self) -> Entries:
        """The stored model tensors, moved to the device on which the clients train."""
        return blocks.views(self._stored_models, self.runner.context.device)

    @cached_property
    def _shared_weights(self) -> dict[str, Tensor] | None:
        """The state dict from which all clients start, or None if their models differ."""
        if all(len(rows) == 1 for rows in self._stored_models.values()):
            return self.models.state_dict(self._start_models)
        return None

    def _update_or_rest(self, call: _ClientCall, is_active: bool) -> None:
        """Call `client_update`, unless the client is idle or has no data."""
        has_data = bool(self.runner.context.client_stats["samples"][call.id])
        if not (self.step.train and is_active and has_data):
            self._rest(call, is_active, has_data)
            return
        self._train(call)

        # The client withholds the model tensors that are not in its update. Under differential
        # privacy (`protects_whole_message`), it sends all, because its choice could reveal data.
        result = call.result
        names = self.models.names  # the entry names of all model tensors
        if not self.runner.protects_whole_message:
            result.withheld = set(names) - call.written.keys()
        # The entry MASK has one number per model tensor, which is 1 if the client sends it.
        is_sent = [name not in result.withheld for name in names]
        result.changed[MASK] = np.array([is_sent], np.float32)

    def _rest(self, call: _ClientCall, is_active: bool, has_data: bool) -> None:
        """Decide which model tensors a client sends if it does not train in this step.

        With the default aggregation, it sends the same ones as in its last update. A custom
        `aggregate` normally gets no update from it.
        """
        runner = self.runner
        step = self.step
        result = call.result
        has_privacy = runner.protects_whole_message
        is_sent = call.block[MASK][0] > 0  # one flag per model tensor, from its last update
        if has_privacy:  # Every tensor is sent, so that the choice reveals nothing.
            is_sent[:] = True

        # Some steps have no training, and the active clients only exchange their models. A custom
        # `aggregate` needs those models as updates, unless the step has no messages at all.
        only_exchanges = not step.train and is_active and (has_privacy or has_data)
        resends_model = (
            runner.has_custom_aggregate and only_exchanges and step.message_counts.values.any()
        )
        if resends_model:
            self._resend_model(is_sent, result)
        elif runner.has_custom_aggregate and not has_privacy:
            is_sent[:] = False  # `aggregate` gets no update from this client.
        elif runner.has_custom_aggregate and step.train and is_active:
            # The client should train, but has no data. Under privacy, a missing update would reveal
            # that, so the client sends an update that consists of its whole, unchanged model.
            result.changed[UPDATE] = runner.model_only_update
            result.changed[MASK] = np.ones_like(call.block[MASK])

        if runner.has_custom_broadcast and not resends_model:
            result.download = np.zeros(1)  # The client receives a message of 0 bytes.
        flags = zip(self.models.names, is_sent, strict=True)
        result.withheld = {name for name, flag in flags if not flag}

    def _resend_model(self, is_sent: np.ndarray, result: LocalResult) -> None:
        """Create an update without training, from the model tensors that `is_sent` marks."""
        # An algorithm declares the keys of its updates in `uploads`.
        other_uploads = set(self.runner.algorithm.uploads or ()) - {"model"}
        if other_uploads or not is_sent.any():
            raise self.hooks.error(
                "aggregate",
                f"{self.run.regime.as_setting} has a round without training, in which clients can "
                'send only "model"; train in every round, or upload only "model"',
            )
        # The entry UPDATE holds the encoded update without the model's tensors, which have their
        # own entries. Frozen weights have none, because they are the same for all clients. If the
        # whole model is sent, UPDATE lists their names, so that the receiver adds its own copies.
        frozen_names = dict.fromkeys(self.models.frozen) if is_sent.all() else {}
        row, _ = self.hooks.encode("client_update", {"model": frozen_names}, "")
        result.changed[UPDATE] = row
        result.changed[MASK] = is_sent.astype(np.float32)[None]

    def _train(self, call: _ClientCall) -> None:
        """Call `client_update`, and store the client's update, state and costs in `call`."""
        runner = self.runner
        result = call.result
        result.start = _client_row(self._start_models, call.place)
        call.block |= result.start  # This adds the model tensors that `results` has left out.
        stored_weights = self._shared_weights or self.models.state_dict(result.start)

        # 1. Create the client and its message. Without a custom `broadcast`, there is no encoded
        # message, and `runner.client` creates one from the stored weights.
        encoded_message = None
        if runner.has_custom_broadcast:
            if self.inbox:
                encoded_message, size = self.inbox.messages[call.id]
            else:
                encoded_message, size = self._call_broadcast(call)
            result.download = np.array([float(size)])
        # `received_weights` is the state dict that is loaded into the client's model. It may be
        # partial or empty if it comes from a custom message.
        client, message, received_weights = runner.client(
            self.step,
            call.id,
            "client_update",
            block=call.block,
            weights=stored_weights,
            encoded=encoded_message,
        )
        if runner.has_private_layers:  # Layers such as FedPer's head do not count as downloaded.
            keys = runner.algorithm._not_downloaded(client)
            private = {key: received_weights[key] for key in keys if key in received_weights}
            # `to_entries` replaces the state dict keys by entry names.
            result.not_downloaded = set(self.models.factory.to_entries(private))

        # 2. Call the hook. `client._activity` records what it does, such as its optimizer steps.
        # `watches` is true for one client per round, which gets the expensive checks for mistakes.
        client._activity.is_watched = runner.outcomes.watches(self.step.round)
        _ = client._data  # Loading the data now keeps preprocessing out of the counted operations.
        with runner.counting_operations(client):
            update = self.hooks.call("client_update", client, call.id, message)

        # 3. Store the results, and warn about a missing model or about untrained modules.
        sent_weights = self._store_update(call, client, update, like=stored_weights)
        if runner.has_custom_broadcast and runner.has_custom_aggregate:
            self._measure_change_from(call, received_weights)
        # In a later exchange of the round, a client that has received no model has started from the
        # initial one, unless it kept a model in `client.state`, whose encoded form is `_stored`.
        is_later_exchange = self.step._position.exchange > 1
        if sent_weights and not received_weights and is_later_exchange and is_empty(client._stored):
            runner.context.warnings.add(advice.MISSED_MODEL)
        runner.context.warnings.update(untrained_module_warnings(client, encoded_message))
        self._store_state(call, client, received_weights)
        self._store_measurements(result, client)

        # 4. Check that the training is not lost. It can take effect through the sent model, or
        # through other values: the remaining items of the update, and `client.state`.
        other_items = [value for key, value in update.items() if key != "model"]
        # `client.state` is a cached property, so it is in `vars` only if the hook has used it.
        has_new_state = CLIENT in result.changed and "state" in vars(client)
        other_values = [other_items, client.state if has_new_state else None]
        # `has_values` looks for arrays, such as a gradient, and ignores single numbers.
        self._check_change(call, client, keeps_values=has_values(other_values))
        sends_whole_model = len(call.written) == len(self.models.names)
        # The entry WEIGHTS keeps the client's model for the next exchange.
        keeps_whole_model = WEIGHTS in result.changed or sends_whole_model
        # If these records show discarded training, the user gets a warning when the run ends.
        runner.outcomes.record_update(
            client, received_weights, sent_weights, other_values, is_kept=keeps_whole_model
        )

    def _check_change(self, call: _ClientCall, client: Client, keeps_values: bool) -> None:
        """Warn about a suspect update, such as an unchanged model.

        `keeps_values` is whether the client has stored or sent arrays besides its model.
        """
        runner = self.runner
        start = call.result.start
        parameters = blocks.trained(call.written)  # the sent parameters, without the buffers
        has_same_parameters = all(row.equal(start[name][0]) for name, row in parameters.items())
        # Unchanged parameters are no mistake if the gradient step is deferred to another hook call,
        # as when the client only sends a gradient, which `aggregate` applies.
        is_deferred = has_same_parameters and runner.defers_step(client, keeps_values)
        sends_model = bool(call.written)
        # The last condition compares the buffers too.
        is_unchanged = (
            sends_model
            and has_same_parameters
            and not is_deferred
            and all(row.equal(start[name][0]) for name, row in call.written.items())
        )
        runner.context.warnings.update(advice.update_warnings(client, sends_model, is_unchanged))

        # Transforms, such as attacks and compression, act on the change of the model, so a deferred
        # step escapes them. The engine calls `on_transformed` after it has applied them, and
        # `unreached.record` raises an error if they have had nothing to alter for several steps.
        if runner.has_custom_aggregate and runner.has_transforms and parameters:
            record = partial(runner.unreached.record, self.step, call.id, is_deferred)
            call.result.on_transformed = record

    def _call_broadcast(self, call: _ClientCall) -> tuple[np.ndarray, int]:
        """Call `broadcast` for a client without an inbox; return the encoded message and its size.

        There are two such cases. In gossip, every client has a server of its own. In asynchronous
        training, a client gets its message from a possibly outdated version of the central server.
        """
        runner = self.runner
        server = runner.server(self.step, call.block, "broadcast", call.id)
        with runner.counting_operations(server):
            message = self.hooks.message(server, call.id)
        # `finish` returns the entries that the hook has changed; SERVER holds `server.state`.
        changed = runner.finish("broadcast", server, call.id, self.report)
        # `_models_in_flight` counts outdated versions, so it is 0 unless a server is asynchronous.
        if SERVER in changed and self.run.regime._models_in_flight(self.run):
            raise self.hooks.error(
                "broadcast",
                f"server.state changed, but {self.run.regime.as_setting} cannot keep that change; "
                "change the state in aggregate()",
            )
        call.result.changed |= changed
        call.block |= changed
        return message

    def _store_update(
        self,
        call: _ClientCall,
        client: Client,
        update: Mapping[Any, Any],
        like: Mapping[str, Tensor],
    ) -> dict[str, Tensor]:
        """Check and store an update; return the state dict of its "model".

        The tensors of that state dict must have the same shapes as those in `like`.
        """
        result = call.result
        checked = check_update(self.runner, client, update, like)
        # `write` copies the tensors to the client's row of `new_models`, and returns those rows.
        call.written = self.models.write(
            checked.model, call.block, self.new_models, call.place, len(self.ids)
        )
        result.extra_bytes = checked.extra_bytes
        result.links = checked.links
        if self.runner.has_custom_aggregate:  # The default aggregation uses only the model.
            if checked.items is None:  # The update has nothing besides the model's tensors.
                result.changed[UPDATE] = self.runner.model_only_update
            else:
                result.changed[UPDATE] = self.hooks.encode_packed("client_update", checked.items)
        return checked.model

    def _measure_change_from(self, call: _ClientCall, received: Mapping[str, Tensor]) -> None:
        """Make the transforms measure the client's change from the `received` weights.

        They normally measure it from the stored model, but a custom `broadcast` may have sent other
        weights. The client's model has the run's initial values in the tensors that were not sent.
        """
        weights = self.models.state_dict(self.models.initial) | dict(received)
        start = self.models.rows(weights, call.block)  # the same weights as entries with one row
        call.result.start = start
        is_asynchronous = self.run.regime._models_in_flight(self.run) > 0
        if not is_asynchronous:
            return
        started_from_stored = all(start[name].equal(call.block[name]) for name in call.written)
        if not started_from_stored:
            raise self.hooks.error(
                "broadcast",
                f"{self.run.regime.as_setting} adds each change to server.model, but the client "
                "started from other weights; send server.model, or use regime.name=server",
            )

    def _store_state(
        self, call: _ClientCall, client: Client, received: Mapping[str, Tensor]
    ) -> None:
        """Store what a client keeps for later rounds, or for the round's other exchanges."""
        changed = call.result.changed
        # This adds `client.state` as the entry CLIENT, but only if the hook has changed it.
        changed |= self.hooks.stored_state("client_update", client, CLIENT)

        # A custom `broadcast` may send no model in the round's next exchange, so the client keeps
        # its current one until then.
        position = self.step._position  # This is exchange number `exchange` of `exchanges`.
        if self.runner.has_custom_broadcast and position.exchange < position.exchanges:
            model = vars(client).get("model")  # The module exists only if the hook has used it.
            weights = model.state_dict() if isinstance(model, torch.nn.Module) else received
            # `hooks.weights` checks the names and shapes, and returns the state dict.
            checked = self.hooks.weights("client_update", {"model": weights}, received)
            changed[WEIGHTS], _ = self.hooks.encode("client_update", checked, "client.model")

        # The optimizers are continued if the protocol asks for that in the next step (`remember`),
        # or the user does for the whole run (`carry`).
        if self.step.remember or self.run.optimizer.carry:
            states = self._moments_to_store(client)
            if states is not None:
                changed[OPTIMIZERS], _ = self.hooks.encode("client_update", states, "optimizer")

    def _moments_to_store(self, client: Client) -> dict[Any, Any] | list[Any] | None:
        """Return the states (moments) of a client's optimizers, or None if none need storing."""
        optimizers = client._activity.optimizers  # those that the hook has created, in that order
        current = {key: optimizer.state_dict()["state"] for key, optimizer in optimizers.items()}
        # If a round is a single step, the order of creation identifies each optimizer.
        if not self.step._position.is_split:
            return list(current.values())
        # Otherwise, each exchange may train other parameters, which an optimizer's key describes.
        # The states from earlier steps are therefore kept too, and only empty ones are left out.
        earlier = client._moments
        merged = {key: state for key, state in {**earlier, **current}.items() if state}
        # An empty result still has to be stored if it replaces earlier states.
        return merged if merged or earlier else None

    def _store_measurements(self, result: LocalResult, client: Client) -> None:
        """Store a client's loss, logs and costs."""
        activity = client._activity
        loss, mean_logs = activity.loss_and_logs()  # The logs are averaged by name over this call.
        result.has_loss = loss is not None
        result.loss[0] = np.nan if loss is None else loss
        result.notes |= as_notes(mean_logs)  # Notes become columns of the results.
        if mean_logs:
            # The entry LOGS keeps the last value that was logged under each of these names.
            latest = {name: value for name, value in activity.latest().items() if name in mean_logs}
            if self.step._position.exchanges > 1:  # Each exchange may log under other names.
                latest = self._stored_logs(client.id) | latest
            result.changed[LOGS], _ = self.hooks.encode("client_update", latest, "the log")

        result.steps = activity.gradient_steps
        self.report.effort.add(activity.effort)
        if activity.sent or activity.received:  # bytes that the hook has counted itself
            result.counted = (activity.sent, activity.received)
        if self.run.devices is not None:  # The run simulates the time that devices take.
            result.fits = self._training_loops(client)

    def _stored_logs(self, client_id: int) -> dict[str, float]:
        """Return the values that a client logged when it last trained."""
        rows = self.block.get(LOGS, EMPTY)  # `EMPTY` is a single row that decodes to {}.
        has_row_per_client = rows[1:].size > 0  # Otherwise, all clients share the first row.
        if has_row_per_client:
            rows = rows[self.ids == client_id]
        logs: dict[str, float] = self.hooks.decode(rows)
        return logs

    def _training_loops(self, client: Client) -> float:
        """Return a client's computation as a multiple of one ordinary local update.

        For example, the result is 2 for a client that trains two models on its data.
        """
        activity = client._activity
        flops_per_sample, _ = self.runner.context.flops_per_sample  # in training, not in inference
        if overrides_hook(self.run.optimizer, "perturb"):  # SAM computes two gradients per step.
            flops_per_sample *= 2
        # The work is measured in training samples. If the hook's operations have been counted, they
        # are converted to that unit. Otherwise, the samples that it has read count.
        work: float
        if activity.operations:
            work = activity.operations.total / flops_per_sample
        else:
            work = activity.samples
        # `step_samples` returns the samples of an ordinary update, for each of the given clients.
        sizes = np.array([client.num_samples])
        ordinary_work = step_samples(self.run.local, self.step, [client.id], sizes)[0]
        return float(work / ordinary_work)


def _client_row(block: Mapping[str, Any], place: int) -> Entries:
    """Return one client's row of each entry; an entry with a single row belongs to all clients."""
    return {
        name: rows if rows.shape[0] == 1 else rows[place : place + 1]
        for name, rows in block.items()
    }


def _concatenate(results: list[LocalResult]) -> LocalResult:
    """Join the results of single clients that have the same `join_key`."""
    first = results[0]
    changed = {
        name: blocks.stack([result.changed[name] for result in results]) for name in first.changed
    }
    # A column of notes gets the values of those clients that have logged it.
    columns = dict.fromkeys(column for result in results for column in result.notes)
    notes = {
        column: np.hstack([result.notes.get(column, ()) for result in results])
        for column in columns
    }
    downloads = [result.download for result in results if result.download is not None]
    return replace(
        first,
        changed=changed,
        loss=np.concatenate([result.loss for result in results]),
        notes=notes,
        fits=np.array([result.fits for result in results]),
        steps=sum(result.steps for result in results),
        start={},
        extra_bytes=np.array([result.extra_bytes for result in results]),
        download=np.concatenate(downloads) if downloads else None,
    )
