"""Call an `Algorithm`'s `client_update` for a chunk of clients, one after another.

Consecutive clients with the same kind of result then pass through the rest of the round together.

A chunk is the group of clients that a worker processes at a time. Their state is a block: a dict of
named entries, each with one row per client or a single row that all share. Besides the model's
tensors, a block has these entries:

    MASK             one number per model tensor, which is 1 if the client sends that tensor
    UPDATE           the encoded items of the client's update other than "model"
    CLIENT, SERVER   the encoded `client.state` and `server.state`
    WEIGHTS          the client's model between the exchanges of a round
    OPTIMIZERS       the state ("moments") of the client's optimizers
    LOGS             the values that the client logged when it last trained

A round has one or more exchanges of messages. `step` is the plan of the current one, and
`step._position` its place in the round. Transforms are the privacy, compression and attack
components that act on an update before it is sent. `client._activity` records what a hook has done
besides returning a value, such as its losses and optimizer steps.

`ClientUpdates.results` is the entry point. Each client goes through either `_train` or `_rest`,
which fill in its `LocalResult`. The `AlgorithmRunner` creates the hooks' arguments, and its flags
`has_custom_broadcast` and `has_custom_aggregate` say which hooks the algorithm overrides.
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
        block: its stored state, with one row.
        result: what the engine gets back; `result.changed` has the entries with new values.
        written: the model tensors in its update, as its rows of `ClientUpdates.new_models`.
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
        # `links` has the receivers of an update that differs by receiver, and `counted` the bytes
        # that the hook has counted itself.
        if result.links is not None or result.counted is not None:
            return self.id  # These two fields describe a single client.
        return (
            list(result.changed),
            list(self.written),
            result.withheld,
            result.not_downloaded,
            result.has_loss,
            result.download is None,
        )


class ClientUpdates:
    """Computes the updates of one chunk of clients in one exchange."""

    def __init__(
        self,
        runner: AlgorithmRunner,
        inbox: Inbox | None,
        step: Step,
        report: StageReport,
        ids: np.ndarray,
        block: Block,
    ) -> None:
        """Start from the state in `block`; `inbox` has the messages of a central server."""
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
        """Return the results of consecutive parts of the chunk, which may not reach its end."""
        is_active = self.step.cohort.at(self.ids).tolist()
        # The model tensors are left out, because only a client that trains needs them.
        state = {name: rows for name, rows in self.block.items() if name not in self._stored_models}
        calls = []
        encoded_bytes = 0
        with self.hooks.session():
            for place, client_id in enumerate(self.ids.tolist()):
                result = LocalResult(changed={}, loss=np.full(1, np.nan, np.float32))
                call = _ClientCall(client_id, place, _client_row(state, place), result)
                calls.append(call)
                try:
                    self._update_or_rest(call, is_active[place])
                except WORKER_ERRORS:
                    raise
                except Exception as error:
                    text = failure_text(f"round {self.step.round}", [client_id], error)
                    raise ClientFailedError(text) from error
                encoded_bytes += sum(value.nbytes for value in result.changed.values())
                if encoded_bytes > MAX_ENCODED_BYTES:
                    break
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
        """The models of the chunk on the device."""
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

        # A client sends the tensors that are in its update, and withholds the others.
        result = call.result
        names = self.models.names
        # Under privacy, all tensors are sent, because the choice could reveal the client's data.
        if not self.runner.protects_whole_message:
            result.withheld = set(names) - call.written.keys()
        is_sent = [name not in result.withheld for name in names]
        result.changed[MASK] = np.array([is_sent], np.float32)

    def _rest(self, call: _ClientCall, is_active: bool, has_data: bool) -> None:
        """Decide what a client that does not train sends: normally, the tensors it sent last.

        `result.withheld` gets the names of the other model tensors.
        """
        runner = self.runner
        step = self.step
        result = call.result
        is_protected = runner.protects_whole_message  # True under differential privacy
        is_sent = call.block[MASK][0] > 0  # one flag per model tensor, from its last update
        if is_protected:
            is_sent[:] = True

        # In a step without training, the active clients only exchange their models. A custom
        # `aggregate` must receive those as updates, if the step has any messages.
        only_mixes = not step.train and is_active and (is_protected or has_data)
        if runner.has_custom_aggregate and only_mixes and step.message_counts.values.any():
            self._resend_model(is_sent, result)
        else:
            if runner.has_custom_broadcast:
                result.download = np.zeros(1)  # The client receives no bytes.
            if runner.has_custom_aggregate:
                if not is_protected:
                    is_sent[:] = False  # `aggregate` gets no update from this client.
                elif step.train and is_active:
                    # The client has no data. A missing update would reveal that, so it sends its
                    # unchanged model.
                    result.changed[UPDATE] = runner.model_only_update
                    result.changed[MASK] = np.ones_like(call.block[MASK])
        flags = zip(self.models.names, is_sent, strict=True)
        result.withheld = {name for name, flag in flags if not flag}

    def _resend_model(self, is_sent: np.ndarray, result: LocalResult) -> None:
        """Create an update without training, from the model tensors that `is_sent` marks."""
        other_uploads = set(self.runner.algorithm.uploads or ()) - {"model"}
        if other_uploads or not is_sent.any():
            raise self.hooks.error(
                "aggregate",
                f"{self.run.regime.as_setting} has a round without training, in which clients can "
                'send only "model"; train in every round, or upload only "model"',
            )
        # The trained tensors travel as entries. The encoded "model" only names the frozen weights,
        # which are part of a complete model. `encode` returns a row of bytes and its size.
        frozen = dict.fromkeys(self.models.frozen) if is_sent.all() else {}
        result.changed[UPDATE] = self.hooks.encode("client_update", {"model": frozen}, "")[0]
        result.changed[MASK] = is_sent.astype(np.float32)[None]

    def _train(self, call: _ClientCall) -> None:
        """Call `client_update`, and store the client's update, state and costs in `call`."""
        runner = self.runner
        result = call.result
        result.start = _client_row(self._start_models, call.place)
        call.block |= result.start
        weights = self._shared_weights or self.models.state_dict(result.start)

        # 1. Create the client and its message. The default message is the model `weights`.
        encoded = None
        if runner.has_custom_broadcast:
            if self.inbox:
                encoded, size = self.inbox.messages[call.id]
            else:
                encoded, size = self._call_broadcast(call)
            result.download = np.array([float(size)])
        # `received` is the state dict with which the client's model starts.
        client, message, received = runner.client(
            self.step, call.id, "client_update", block=call.block, weights=weights, encoded=encoded
        )
        if runner.has_private_layers:  # Layers such as FedPer's head do not count as downloaded.
            private_keys = runner.algorithm._not_downloaded(client)
            private = {key: received[key] for key in private_keys if key in received}
            result.not_downloaded = set(self.models.factory.to_entries(private))

        # 2. Call the hook. The expensive checks for mistakes watch only one client per round.
        client._activity.is_watched = runner.outcomes.watches(self.step.round)
        _ = client._data  # Loading it now keeps preprocessing out of the counted operations.
        with runner.counting_operations(client):
            update = self.hooks.call("client_update", client, call.id, message)

        # 3. Store the results. `sent` is the state dict in the update.
        sent = self._store_update(call, client, update, like=weights)
        if runner.has_custom_broadcast and runner.has_custom_aggregate:
            self._use_own_start(call, received)
        is_later_exchange = self.step._position.exchange > 1
        # A client without a received model or a stored `state` has started from the initial model.
        if sent and not received and is_later_exchange and is_empty(client._stored):
            runner.context.warnings.add(advice.MISSED_MODEL)
        runner.context.warnings.update(untrained_module_warnings(client, encoded))
        self._store_state(call, client, received)
        self._store_measurements(result, client)

        # 4. Check that the training is not lost. Besides the sent model, it can take effect through
        # the update's other items or the client's state. `vars` shows if the hook has used `state`.
        other_items = [value for key, value in update.items() if key != "model"]
        has_new_state = CLIENT in result.changed and "state" in vars(client)
        other_values = [other_items, client.state if has_new_state else None]
        self._check_change(call, client, keeps_values=has_values(other_values))
        keeps_whole_model = WEIGHTS in result.changed or len(call.written) == len(self.models.names)
        runner.outcomes.record_update(
            client, received, sent, other_values, is_kept=keeps_whole_model
        )

    def _check_change(self, call: _ClientCall, client: Client, keeps_values: bool) -> None:
        """Warn about a suspect update, such as an unchanged model, and watch its transforms.

        `keeps_values` is whether the client has stored or sent tensors besides its model.
        """
        runner = self.runner
        start = call.result.start
        # These are the trainable parameters that the client sends, without its buffers.
        parameters = blocks.trained(call.written)
        has_same_parameters = all(row.equal(start[name][0]) for name, row in parameters.items())
        # A client that sends unchanged parameters may have left its step to another hook call.
        is_deferred = has_same_parameters and runner.defers_step(client, keeps_values)
        is_unchanged = (
            bool(call.written)
            and has_same_parameters
            and not is_deferred
            and all(row.equal(start[name][0]) for name, row in call.written.items())  # Buffers too
        )
        warnings = advice.update_warnings(client, bool(call.written), is_unchanged)
        runner.context.warnings.update(warnings)
        if runner.has_custom_aggregate and runner.has_transforms and parameters:
            # This callback raises an error if deferred steps leave the transforms nothing to alter.
            record = partial(runner.unreached.record, self.step, call.id, is_deferred)
            call.result.on_transformed = record

    def _call_broadcast(self, call: _ClientCall) -> tuple[np.ndarray, int]:
        """Call `broadcast` for a client without an inbox; return the encoded message and its size.

        In gossip, the server is the client's own node. With an asynchronous server, it is the
        possibly outdated version from which the client trains.
        """
        runner = self.runner
        server = runner.server(self.step, call.block, "broadcast", call.id)
        with runner.counting_operations(server):
            message = self.hooks.message(server, call.id)
        # `finish` returns the state entries that the hook has changed.
        changed = runner.finish("broadcast", server, call.id, self.report)
        # Only an asynchronous server has models in flight, from which clients are still training.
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
        """Check and store an update; return the state dict of its "model"."""
        result = call.result
        checked = check_update(self.runner, client, update, like)
        call.written = self.models.write(
            checked.model, call.block, self.new_models, call.place, len(self.ids)
        )
        result.extra_bytes = checked.extra_bytes
        result.links = checked.links
        if self.runner.has_custom_aggregate:  # The default aggregation uses only the model.
            if checked.items is None:
                result.changed[UPDATE] = self.runner.model_only_update
            else:
                result.changed[UPDATE] = self.hooks.encode_packed("client_update", checked.items)
        return checked.model

    def _use_own_start(self, call: _ClientCall, received: Mapping[str, Tensor]) -> None:
        """Make the `received` weights the start from which transforms measure the client's change.

        A custom `broadcast` may have sent other weights than the stored model.
        """
        weights = self.models.state_dict(self.models.initial) | dict(received)
        start = self.models.rows(weights, call.block)
        call.result.start = start
        if not self.run.regime._models_in_flight(self.run):  # The server is not asynchronous.
            return
        if not all(start[name].equal(call.block[name]) for name in call.written):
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
        position = self.step._position
        changed |= self.hooks.stored_state("client_update", client, CLIENT)
        # A later exchange of the round may send no model, so the client keeps its current one.
        if self.runner.has_custom_broadcast and position.exchange < position.exchanges:
            model = vars(client).get("model")  # It exists only if the hook has used it.
            state = model.state_dict() if isinstance(model, torch.nn.Module) else received
            state = self.hooks.weights("client_update", {"model": state}, received)
            changed[WEIGHTS] = self.hooks.encode("client_update", state, "client.model")[0]
        if self.step.remember or self.run.optimizer.carry:  # A later step continues the optimizers.
            moments = self._moments_to_store(client)
            if moments is not None:
                changed[OPTIMIZERS] = self.hooks.encode("client_update", moments, "optimizer")[0]

    def _moments_to_store(self, client: Client) -> dict[Any, Any] | list[Any] | None:
        """Return the state of a client's optimizers, or None if there is nothing to write."""
        optimizers = client._activity.optimizers
        moments = {key: optimizer.state_dict()["state"] for key, optimizer in optimizers.items()}
        if not self.step._position.is_split:  # The round has a single exchange.
            return list(moments.values())
        # Each exchange may use other optimizers, so the stored states (`_moments`) are kept too.
        moments = {key: state for key, state in {**client._moments, **moments}.items() if state}
        return moments if moments or client._moments else None

    def _store_measurements(self, result: LocalResult, client: Client) -> None:
        """Store a client's loss, logs and costs."""
        activity = client._activity
        loss, logs = activity.loss_and_logs()
        result.has_loss = loss is not None
        result.loss[0] = np.nan if loss is None else loss
        result.notes |= as_notes(logs)  # Notes become columns of the results.
        if logs:
            latest = {name: value for name, value in activity.latest().items() if name in logs}
            if self.step._position.exchanges > 1:  # Each exchange may log other columns.
                latest = self._stored_logs(client.id) | latest
            result.changed[LOGS] = self.hooks.encode("client_update", latest, "the log")[0]

        result.steps = activity.gradient_steps
        self.report.effort.add(activity.effort)
        if activity.sent or activity.received:  # bytes that the hook has counted itself
            result.counted = (activity.sent, activity.received)
        if self.run.devices is not None:  # The run simulates the time that devices take.
            result.fits = self._training_loops(client)

    def _stored_logs(self, client_id: int) -> dict[str, float]:
        """Return the values that a client logged when it last trained."""
        rows = self.block.get(LOGS, EMPTY)
        if rows[1:].size:  # Otherwise, all clients share one row.
            rows = rows[self.ids == client_id]
        logs: dict[str, float] = self.hooks.decode(rows)
        return logs

    def _training_loops(self, client: Client) -> float:
        """Return a client's computation as a multiple of one ordinary local update."""
        activity = client._activity
        flops_per_sample, _ = self.runner.context.flops_per_sample
        if overrides_hook(self.run.optimizer, "perturb"):  # SAM computes two gradients per step.
            flops_per_sample *= 2
        samples: float = activity.samples
        if activity.operations:
            samples = activity.operations.total / flops_per_sample
        sizes = np.array([client.num_samples])
        usual_samples = step_samples(self.run.local, self.step, [client.id], sizes)
        return float(samples / usual_samples[0])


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
