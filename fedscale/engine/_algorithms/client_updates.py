"""Call an `Algorithm`'s `client_update` for a chunk of clients, one after another.

A chunk is the group of clients that a worker processes at a time. `ClientUpdates.results` passes
each client to `_train`, which calls the hook, or to `_rest` if the client does not train. Both
fill in the client's `LocalResult`. The results of consecutive clients are then joined where
possible, so that they pass through the rest of the round together.

The clients' state is stored as a block: a dict of named arrays, called entries, each with one row
per client or a single row that all share. There is an entry for each of the model's tensors. The
imported constants in capitals, such as `CLIENT`, name the entries that hold other values.

Nothing is sent from here. The engine afterwards applies any privacy, attack or compression to the
results, counts their traffic, and passes the entries to the aggregation.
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
        block: its stored state, with one row per entry. It has the model tensors only if the client
            trains.
        result: what the engine gets back. The dict `result.changed` has the entries with new
            values. The other fields have the client's loss, traffic and computation.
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
            # `download` has the size of a custom message in bytes, or is None for the global model.
            result.download is None,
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
        # `models` converts between state dicts and a block's entries. Its list `names` has the
        # entry names of all model tensors.
        self.models = runner.models
        # `hooks` calls the algorithm's hooks. `hooks.encode(hook, value, name)` turns a Python
        # value into an entry, and returns (row of bytes, size). Its arguments `hook` and `name`
        # only describe the value in error messages.
        self.hooks = runner.hooks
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
        # Only a client that trains needs its model tensors, so `_train` fetches them itself.
        other_entries = {
            name: rows for name, rows in self.block.items() if name not in self._stored_models
        }
        calls = []
        encoded_bytes = 0
        # The session counts the hooks' optimizer steps, and afterwards restores the global random
        # generators.
        with self.hooks.session():
            for place, client_id in enumerate(self.ids.tolist()):
                result = LocalResult(changed={}, loss=np.full(1, np.nan, np.float32))
                call = _ClientCall(client_id, place, _client_row(other_entries, place), result)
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
        self._record_sent_tensors(call)

    def _record_sent_tensors(self, call: _ClientCall) -> None:
        """Record which model tensors a client sends after training, such as the body in FedPer."""
        # The tensors named in `result.withheld` do not count as traffic. They are those that the
        # update lacks. Under differential privacy (`protects_whole_message`), the set stays empty,
        # because the client's choice of tensors could reveal its data.
        result = call.result
        names = self.models.names
        if not self.runner.protects_whole_message:
            result.withheld = set(names) - call.written.keys()
        # The entry MASK has one number per model tensor, which is 1 if the client sends it. The
        # aggregation reads it, and it stays stored for the steps in which the client is idle.
        is_sent = [name not in result.withheld for name in names]
        result.changed[MASK] = np.array([is_sent], np.float32)

    # The following methods handle a client that does not train in this step.

    def _rest(self, call: _ClientCall, is_active: bool, has_data: bool) -> None:
        """Decide what a client sends and receives if it does not train in this step."""
        if not self.runner.has_custom_aggregate:
            self._rest_with_default_aggregation(call)
        elif self._only_exchanges_model(is_active, has_data):
            self._resend_model(call)
        elif self.runner.protects_whole_message:
            self._rest_with_privacy(call, is_active)
        else:
            self._rest_without_update(call)

    def _rest_with_default_aggregation(self, call: _ClientCall) -> None:
        """Offer the default aggregation the same model tensors as in the client's last update."""
        self._record_empty_download(call)
        call.result.withheld = self._unsent_names(self._last_sent(call))

    def _rest_without_update(self, call: _ClientCall) -> None:
        """Send nothing, so that a custom `aggregate` gets no update from this client."""
        self._record_empty_download(call)
        call.result.withheld = set(self.models.names)

    def _rest_with_privacy(self, call: _ClientCall, is_active: bool) -> None:
        """Keep a custom `aggregate` from noticing that a sampled client has no data.

        A missing update would reveal that, so such a client sends its whole, unchanged model. A
        client that was not meant to train creates no update.
        """
        self._record_empty_download(call)
        was_meant_to_train = self.step.train and is_active
        if was_meant_to_train:
            # The entry UPDATE holds the encoded dict of an update, without the model's tensors. A
            # custom `aggregate` gets an update only from the clients that have set this entry.
            # `model_only_update` is the encoding of {"model": {}}, an update with no other items.
            call.result.changed[UPDATE] = self.runner.model_only_update
            call.result.changed[MASK] = np.ones_like(call.block[MASK])

    def _record_empty_download(self, call: _ClientCall) -> None:
        """Record that a custom `broadcast`, if there is one, has sent the client 0 bytes."""
        if self.runner.has_custom_broadcast:
            call.result.download = np.zeros(1)

    def _only_exchanges_model(self, is_active: bool, has_data: bool) -> bool:
        """Return whether a client takes part in a step that has messages but no training."""
        if self.step.train or not is_active:
            return False
        # A client without data stays out, except under privacy, where its absence would show that.
        if not has_data and not self.runner.protects_whole_message:
            return False
        return bool(self.step.message_counts.values.any())

    def _last_sent(self, call: _ClientCall) -> np.ndarray:
        """Return a flag per model tensor, which says whether the client's last update had it."""
        is_sent: np.ndarray = call.block[MASK][0] > 0
        if self.runner.protects_whole_message:  # Under privacy, every tensor is always sent.
            is_sent[:] = True
        return is_sent

    def _unsent_names(self, is_sent: np.ndarray) -> set[str]:
        """Return the entry names of the model tensors whose flag in `is_sent` is False."""
        return {name for name, flag in zip(self.models.names, is_sent, strict=True) if not flag}

    def _resend_model(self, call: _ClientCall) -> None:
        """Create an update without training, from the same model tensors as in the last one.

        A custom `aggregate` reads only updates, so this is how it gets the client's model.
        """
        result = call.result
        is_sent = self._last_sent(call)
        # An algorithm declares the keys of its updates in `uploads`. Only "model" can be resent.
        other_uploads = set(self.runner.algorithm.uploads or ()) - {"model"}
        if other_uploads or not is_sent.any():
            raise self.hooks.error(
                "aggregate",
                f"{self.run.regime.as_setting} has a round without training, in which clients can "
                'send only "model"; train in every round, or upload only "model"',
            )
        # Frozen weights are the same for all clients, so they never travel. An update with the
        # whole model only lists their keys, as in {"model": {"encoder.weight": None}}, and the
        # receiver fills in its own copies.
        frozen_keys = dict.fromkeys(self.models.frozen) if is_sent.all() else {}
        update = {"model": frozen_keys}
        result.changed[UPDATE], _ = self.hooks.encode("client_update", update, name="")
        result.changed[MASK] = is_sent.astype(np.float32)[None]
        result.withheld = self._unsent_names(is_sent)

    # The following methods handle a client that trains.

    def _train(self, call: _ClientCall) -> None:
        """Call `client_update`, and store the client's update, state and costs in `call`."""
        runner = self.runner
        result = call.result

        # 1. Fetch the client's stored model, both as entries and as a state dict. If all clients
        # have the same model, they reuse one state dict.
        result.start = _client_row(self._start_models, call.place)
        call.block |= result.start
        stored_weights = self._shared_weights or self.models.state_dict(result.start)

        # 2. Create the hook's arguments, `client` and `message`. The client gets its `client.state`
        # and any saved optimizer states from `block`. The message is the decoded result of a custom
        # `broadcast` if there is one, and otherwise {"model": stored_weights}.
        custom_message = self._receive_message(call) if runner.has_custom_broadcast else None
        # `received_weights` is the state dict that is loaded into the client's model. It may be
        # partial or empty if it comes from a custom message.
        client, message, received_weights = runner.client(
            self.step,
            call.id,
            "client_update",
            block=call.block,
            weights=stored_weights,
            encoded=custom_message,
        )
        if runner.has_private_layers:  # Some layers stay on the clients, as FedPer's head does.
            result.not_downloaded = self._private_entries(client, received_weights)

        # 3. Call the hook, and store its update. `sent_weights` is the update's state dict.
        update = self._call_hook(call, client, message)
        sent_weights = self._store_update(call, client, update, stored_weights)
        # The client's change counts from `result.start`. That stays the stored model, unless the
        # algorithm itself decides both what is sent and how the updates are combined.
        if runner.has_custom_broadcast and runner.has_custom_aggregate:
            self._measure_change_from(call, received_weights)

        # 4. Warn about likely mistakes in the hook. The run reports the set `context.warnings`.
        if sent_weights:
            self._warn_if_model_was_missed(client, received_weights)
        self._warn_of_untrained_parameters(client, custom_message)

        # 5. Store what stays on the client, and its loss and costs.
        self._store_state(call, client, received_weights)
        self._store_measurements(result, client)

        # 6. Check that the training takes effect.
        self._check_training_is_used(call, client, update, received_weights, sent_weights)

    def _receive_message(self, call: _ClientCall) -> np.ndarray:
        """Return the encoded message of a custom `broadcast`, and count it as a download."""
        if self.inbox:
            message, size = self.inbox.messages[call.id]
        else:
            message, size = self._call_broadcast(call)
        call.result.download = np.array([float(size)])
        return message

    def _call_broadcast(self, call: _ClientCall) -> tuple[np.ndarray, int]:
        """Call `broadcast` for a client without an inbox; return the encoded message and its size.

        There are two such cases. In gossip, every client has a server of its own. In asynchronous
        training, a client gets its message from a possibly outdated version of the central server.
        """
        runner = self.runner
        server = runner.server(self.step, call.block, "broadcast", call.id)
        with runner.counting_operations(server):
            message = self.hooks.message(server, call.id)
        # `finish` returns the entries that the hook has changed. SERVER holds `server.state`.
        changed = runner.finish("broadcast", server, call.id, self.report)
        if SERVER in changed and self._is_asynchronous():
            raise self.hooks.error(
                "broadcast",
                f"server.state changed, but {self.run.regime.as_setting} cannot keep that change; "
                "change the state in aggregate()",
            )
        call.result.changed |= changed
        call.block |= changed
        return message

    def _is_asynchronous(self) -> bool:
        """Return whether the run has an asynchronous server."""
        # `run.regime` is the communication protocol. `_models_in_flight` counts the outdated global
        # models that it keeps, which only an asynchronous server does.
        return bool(self.run.regime._models_in_flight(self.run) > 0)

    def _private_entries(self, client: Client, received: Mapping[str, Tensor]) -> set[str]:
        """Return the entry names of the layers that need no download, such as FedPer's head."""
        # An algorithm declares these layers in its method `_not_downloaded`, as state dict keys.
        keys = self.runner.algorithm._not_downloaded(client)
        private = {key: received[key] for key in keys if key in received}
        return set(self.models.factory.to_entries(private))  # This renames keys to entry names.

    def _call_hook(self, call: _ClientCall, client: Client, message: dict[str, Any]) -> Any:
        """Return the update that the algorithm's `client_update(client, message)` returns."""
        # `client._activity` records what the hook does, such as its optimizer steps. Only a watched
        # client gets the expensive checks for mistakes, and `watches` picks the round's first one.
        client._activity.is_watched = self.runner.outcomes.watches(self.step.round)
        _ = client._stored_samples  # This keeps preprocessing out of the counted operations.
        with self.runner.counting_operations(client):
            return self.hooks.call("client_update", client, call.id, message)

    def _store_update(
        self,
        call: _ClientCall,
        client: Client,
        update: Mapping[Any, Any],
        stored_weights: Mapping[str, Tensor],
    ) -> dict[str, Tensor]:
        """Check and store an update; return the state dict of its "model".

        The tensors of that state dict must have the same shapes as those in `stored_weights`.
        """
        result = call.result
        # `check_update` separates the state dict, `checked.model`, from the update's other `items`.
        checked = check_update(self.runner, client, update, stored_weights)
        # `write` copies the state dict to the row `place` of `new_models`, and returns views of
        # that row. It creates any missing entry with `count` rows, shaped like those in `like`.
        call.written = self.models.write(
            checked.model,
            like=call.block,
            block=self.new_models,
            place=call.place,
            count=len(self.ids),
        )
        result.extra_bytes = checked.extra_bytes  # the traffic besides the model's tensors
        result.links = checked.links  # None, unless the update differs by receiver
        if self.runner.has_custom_aggregate:  # The default aggregation uses only the model.
            if checked.items is None:  # The update has nothing besides the model's tensors.
                result.changed[UPDATE] = self.runner.model_only_update
            else:
                result.changed[UPDATE] = self.hooks.encode_packed("client_update", checked.items)
        return checked.model

    def _measure_change_from(self, call: _ClientCall, received: Mapping[str, Tensor]) -> None:
        """Set `result.start` to the weights from which a custom `broadcast` has started the client.

        Transforms, which are privacy, attacks and compression, act on the difference between the
        sent model and `result.start`. That is normally the stored model, but a custom `broadcast`
        may have sent other weights. The tensors that it has left out have the run's initial values.
        """
        weights = self.models.state_dict(self.models.initial) | dict(received)
        start = self.models.rows(weights, call.block)  # the same weights as entries with one row
        call.result.start = start
        if not self._is_asynchronous():
            return
        started_from_stored = all(start[name].equal(call.block[name]) for name in call.written)
        if not started_from_stored:
            raise self.hooks.error(
                "broadcast",
                f"{self.run.regime.as_setting} adds each change to server.model, but the client "
                "started from other weights; send server.model, or use regime.name=server",
            )

    def _warn_if_model_was_missed(self, client: Client, received: Mapping[str, Tensor]) -> None:
        """Warn if a client has started a later exchange of the round from the initial weights.

        This happens if a custom `broadcast` has sent it no model in any exchange so far.
        """
        # `step._position` says that this step is exchange number `exchange` of `exchanges`, from 1.
        is_later_exchange = self.step._position.exchange > 1
        if received or not is_later_exchange:
            return
        # `client._stored` is the encoded `client.state` from before the call. Unless it is empty,
        # the client may have kept a model there.
        if is_empty(client._stored):
            self.runner.context.warnings.add(advice.MISSED_MODEL)

    def _warn_of_untrained_parameters(self, client: Client, message: np.ndarray | None) -> None:
        """Warn if a loss has used new parameters, such as a projection head, that nothing trained.

        Parameters that came with the encoded custom `message`, such as a teacher's, are not new.
        """
        self.runner.context.warnings.update(untrained_module_warnings(client, message))

    def _store_state(
        self, call: _ClientCall, client: Client, received: Mapping[str, Tensor]
    ) -> None:
        """Store what a client keeps for later rounds, or for the round's other exchanges."""
        changed = call.result.changed
        # This adds `client.state` as the entry CLIENT, but only if the hook has changed it.
        changed |= self.hooks.stored_state("client_update", client, CLIENT)

        # A custom `broadcast` may send no model in the next exchange, so the client keeps its
        # current one in the entry WEIGHTS until then.
        position = self.step._position
        has_next_exchange = position.exchange < position.exchanges
        if self.runner.has_custom_broadcast and has_next_exchange:
            changed[WEIGHTS] = self._encoded_model(client, received)

        # The entry OPTIMIZERS lets the client's next call continue with the optimizers' states. The
        # protocol asks for that with `remember`, and the user with the setting `optimizer.carry`.
        continues_optimizers = self.step.remember or self.run.optimizer.carry
        if continues_optimizers:
            states = self._moments_to_store(client)
            if states is not None:
                changed[OPTIMIZERS], _ = self.hooks.encode("client_update", states, "optimizer")

    def _encoded_model(self, client: Client, received: Mapping[str, Tensor]) -> np.ndarray:
        """Return the client's current state dict as a row of bytes."""
        # `client.model` is created on first use. Without it, the client still has what it received.
        model = vars(client).get("model")
        weights = model.state_dict() if isinstance(model, torch.nn.Module) else received
        # `hooks.weights` returns the state dict under "model" after checking its keys and shapes.
        checked = self.hooks.weights("client_update", {"model": weights}, received)
        row, _ = self.hooks.encode("client_update", checked, "client.model")
        return row

    def _moments_to_store(self, client: Client) -> dict[Any, Any] | list[Any] | None:
        """Return the states (moments) of a client's optimizers, or None if none need storing."""
        optimizers = client._activity.optimizers  # those that the hook has created, in that order
        current = {key: optimizer.state_dict()["state"] for key, optimizer in optimizers.items()}
        # `is_split` is true if a round has several exchanges, or one exchange per mini-batch.
        round_has_several_steps = self.step._position.is_split
        if round_has_several_steps:
            # `client._moments` has the states that earlier calls have stored.
            return _merge_optimizer_states(client._moments, current)
        # In the next round, the first optimizer that the hook creates gets the first state of this
        # list, and so on.
        return list(current.values())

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
            # The simulated clock multiplies the duration of an ordinary local update by `fits`.
            result.fits = self._training_loops(client)

    def _stored_logs(self, client_id: int) -> dict[str, float]:
        """Return the values that a client logged when it last trained."""
        rows = self.block.get(LOGS, EMPTY)  # `EMPTY` is a single row that decodes to {}.
        has_row_per_client = len(rows) > 1  # A single row is shared by all clients.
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

    def _check_training_is_used(
        self,
        call: _ClientCall,
        client: Client,
        update: Mapping[Any, Any],
        received: Mapping[str, Tensor],
        sent: Mapping[str, Tensor],
    ) -> None:
        """Check that a client's training takes effect, in its model or in values such as gradients.

        `received` is the state dict with which the client has started, and `sent` is the update's.
        """
        other_values = _values_besides_model(call, client, update)
        # `has_values` looks for arrays. Single numbers, such as a loss, cannot carry any training.
        self._check_change(call, client, keeps_values=has_values(other_values))
        # `record_update` notes whether the hook has trained parameters that it has neither sent nor
        # stored in any form. If so, the user gets a warning when the run ends.
        is_kept = self._keeps_whole_model(call)
        self.runner.outcomes.record_update(client, received, sent, other_values, is_kept)

    def _check_change(self, call: _ClientCall, client: Client, keeps_values: bool) -> None:
        """Warn about a suspect update, such as an unchanged model.

        `keeps_values` is whether the client has stored or sent arrays besides its model.
        """
        runner = self.runner
        parameters = blocks.trained(call.written)  # the sent parameters, without the buffers
        has_same_parameters = _equals_start(parameters, call.result.start)
        # Unchanged parameters are no mistake if the gradient step is deferred to a later hook.
        # `defers_step` assumes so if the client keeps other arrays, which may be a gradient, or if
        # it has run no backward pass and a custom `aggregate` may train instead.
        is_deferred = has_same_parameters and runner.defers_step(client, keeps_values)
        sends_model = bool(call.written)
        is_unchanged = (
            sends_model
            and has_same_parameters
            and not is_deferred
            and _equals_start(call.written, call.result.start)  # This includes the buffers.
        )
        # `update_warnings` returns the warnings about this call, which are normally none.
        runner.context.warnings.update(advice.update_warnings(client, sends_model, is_unchanged))
        if runner.has_custom_aggregate and runner.has_transforms and parameters:
            self._schedule_transform_check(call, is_deferred)

    def _schedule_transform_check(self, call: _ClientCall, is_deferred: bool) -> None:
        """Have the engine check later that an attack or compression had something to act on.

        These transforms act on the change of the model, which is zero if the gradient step is
        deferred. The method would then falsely appear robust.
        """
        # The engine calls `on_transformed` with the transformed update, which becomes the last
        # argument of `record`. That method raises an error if the transforms keep having no effect.
        record = self.runner.unreached.record
        call.result.on_transformed = partial(record, self.step, call.id, is_deferred)

    def _keeps_whole_model(self, call: _ClientCall) -> bool:
        """Return whether the client's whole model is sent, or is stored for the next exchange."""
        sends_whole_model = len(call.written) == len(self.models.names)
        return WEIGHTS in call.result.changed or sends_whole_model


def _merge_optimizer_states(
    earlier: Mapping[Any, Any], current: Mapping[Any, Any]
) -> dict[Any, Any] | None:
    """Return the optimizer states to keep between the steps of a round; None if there are none.

    The steps may train different parameters, so each key describes an optimizer's parameters. If
    one step trains the head and the next the body, the result of the second has both states.
    """
    merged = {key: state for key, state in {**earlier, **current}.items() if state}
    # An empty result still has to be stored if it replaces earlier states.
    return merged if merged or earlier else None


def _values_besides_model(
    call: _ClientCall, client: Client, update: Mapping[Any, Any]
) -> list[Any]:
    """Return the two places besides the model in which a client's training can take effect.

    The first is the list of the update's other items. The second is `client.state`, or None if the
    hook has not changed it.
    """
    other_items = [value for key, value in update.items() if key != "model"]
    # `client.state` is a cached property, so it is in `vars` only if the hook has used it.
    has_new_state = CLIENT in call.result.changed and "state" in vars(client)
    return [other_items, client.state if has_new_state else None]


def _equals_start(tensors: Mapping[str, Tensor], start: Entries) -> bool:
    """Return whether a client's tensors equal the one-row entries from which it has started."""
    return all(row.equal(start[name][0]) for name, row in tensors.items())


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
        # Only the transforms read `start` from here on, and a run with transforms joins no results,
        # because its chunks have a single client.
        start={},
        extra_bytes=np.array([result.extra_bytes for result in results]),
        download=np.concatenate(downloads) if downloads else None,
    )
