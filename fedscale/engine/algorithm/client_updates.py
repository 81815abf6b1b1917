"""Compute the results of an `Algorithm`'s `client_update` for a chunk of clients.

A chunk is the group of clients that a worker processes at a time. Each client passes through three
stages: `_prepare` delivers its message, it trains, and `_finish` fills in its `LocalResult`. To
train, the hook is called for one client after another, unless `batched_training` can take the same
steps for all of them at once. The results of consecutive clients are then joined where possible, so
that they pass through the rest of the round together.

The clients' state is stored as a block: a dict of named arrays, called entries, each with one row
per client or a single row that all share. There is an entry for each of the model's tensors. The
imported constants in capitals, such as `CLIENT`, name the entries that hold other values.

Nothing is sent from here. The engine afterwards applies any privacy, attack or compression to the
results, counts their traffic, and passes the entries to the aggregation.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import cached_property, partial
from itertools import groupby, zip_longest
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms.runtime.activity import fetch_numbers
from fedscale.algorithms.runtime.corrected_steps import CorrectedSteps
from fedscale.algorithms.runtime.entries import (
    CLIENT,
    LOGS,
    MASK,
    OPTIMIZERS,
    SERVER,
    UPDATE,
    WEIGHTS,
)
from fedscale.algorithms.runtime.outcomes import untrained_module_warnings
from fedscale.algorithms.runtime.parties import Client
from fedscale.algorithms.runtime.values import EMPTY
from fedscale.core.part import overrides_hook
from fedscale.core.payload import Payload
from fedscale.core.steps.step import Step
from fedscale.engine import blocks
from fedscale.engine.algorithm import batched_training
from fedscale.engine.algorithm.batched_loss import NeedsPlainLoopError
from fedscale.engine.algorithm.client_call import ClientCall, concatenate_results
from fedscale.engine.algorithm.idle_clients import idle_result
from fedscale.engine.algorithm.runner import AlgorithmRunner, Inbox, as_notes
from fedscale.engine.algorithm.server_hooks import finish_server_hook
from fedscale.engine.algorithm.training_checks import (
    check_deadline,
    check_training_is_used,
    has_moved,
    warn_if_model_was_missed,
)
from fedscale.engine.algorithm.updates import check_update
from fedscale.engine.blocks import Entries
from fedscale.engine.client_axis import client_row
from fedscale.engine.device_store import DeviceStore
from fedscale.engine.errors import WORKER_ERRORS, ClientFailedError, failing_on_exit, failure_text
from fedscale.engine.evaluation.deployment import model_entries
from fedscale.engine.rounds.local_result import LocalResult
from fedscale.engine.rows import StageReport
from fedscale.local.clients import MOMENTS
from fedscale.local.poisson import uses_dp_sgd
from fedscale.regimes.timing.fleet import step_samples
from fedscale.store.checkpoints.state import Block

MAX_ENCODED_BYTES = 2**24
"""A chunk ends early once its clients' new state and updates have this size."""
_PRIVATE_MOMENTS = f"{MOMENTS}.0"
"""The prefix of the optimizer's state in a run that is always batched, as in `Clients.fit`."""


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
        store: DeviceStore | None = None,
    ) -> None:
        """Prepare the calls of the clients `ids`, whose stored state is `block`.

        Args:
            runner: creates the hooks' arguments. Its flags `has_custom_broadcast` and
                `has_custom_aggregate` say which hooks the algorithm overrides.
            inbox: the messages that a central server's custom `broadcast` has created, if any.
            step: the plan that says which clients train.
            report: collects the logs and costs of the calls.
            store: may keep the clients' nested values on the GPU, instead of their encoding.
        """
        self.runner = runner
        self.run = runner.run
        # `models` converts between state dicts and a block's entries. Its list `names` has the
        # entry names of all model tensors.
        self.models = runner.models
        self.hooks = runner.hooks
        self.codec = runner.codec
        self.inbox = inbox
        self.step = step
        self.report = report
        self.ids = ids
        self.block = block
        self.new_models: dict[str, Tensor] = {}
        """The model tensors of the updates, with one row for each client of the chunk."""
        self.store = store
        self._hold_message = store.hold_message if store else None
        self._unchecked: list[tuple[ClientCall, Client, Callable[[], None]]] = []
        """The calls that wait for numbers from the GPU, each with its last steps."""

    def results(self) -> list[tuple[slice, LocalResult]]:
        """Process the clients in order; return a (slice of the chunk, joined result) per group.

        The slices stop before the end of the chunk if the results exceed `MAX_ENCODED_BYTES`.
        """
        # The session counts the hooks' optimizer steps, and afterwards restores the global random
        # generators.
        with self.hooks.session():
            if batched_training.obstacle(self.runner, self.step):
                calls = self._plain_calls()
            else:
                calls = self._batched_calls()
            self._check_calls()
        if self.runner.has_transforms:  # Each update is transformed relative to its own start.
            return [self._joined([call]) for call in calls]
        # A group consists of consecutive clients whose results can be joined.
        groups = groupby(calls, key=lambda call: call.join_key)
        return [self._joined(list(group)) for _, group in groups]

    def _plain_calls(self) -> list[ClientCall]:
        """Train one client after another, until their results reach `MAX_ENCODED_BYTES`."""
        calls = []
        encoded_bytes = 0
        for call in self._prepared_calls():
            if call.trains:
                self._train_alone(call)
            calls.append(call)
            encoded_bytes += sum(value.nbytes for value in call.result.changed.values())
            if encoded_bytes > MAX_ENCODED_BYTES:
                break
        return calls

    def _batched_calls(self) -> list[ClientCall]:
        """Train all clients together, or one after another if their loss turns out to need that."""
        calls = list(self._prepared_calls())
        training = [call for call in calls if call.trains]
        # The next round tries again. Remembering a failure would make a resumed run differ.
        if training and not self._train_together(training):
            for call in training:
                self._train_alone(call)
        return calls

    @contextmanager
    def _naming_clients(self, ids: list[int]) -> Iterator[None]:
        """Add the round and the clients to the message of an error."""
        try:
            with failing_on_exit(f"round {self.step.round}", ids):
                yield
        except WORKER_ERRORS:  # These already have a complete message for the user.
            raise
        except Exception as error:
            raise ClientFailedError(failure_text(f"round {self.step.round}", ids, error)) from error

    def _prepared_calls(self) -> Iterator[ClientCall]:
        """Yield the call of each client of the chunk, before any training."""
        is_active = self.step.cohort.at(self.ids).tolist()  # whether each client participates
        # Only a client that trains needs its model tensors, so `_prepare` fetches them itself.
        other_entries = {
            name: rows for name, rows in self.block.items() if name not in self._stored_models
        }
        for place, client_id in enumerate(self.ids.tolist()):
            block = client_row(other_entries, place)
            with self._naming_clients([client_id]):
                call = self._prepare(client_id, place, block, is_active[place])
            yield call

    def _prepare(self, client_id: int, place: int, block: Entries, is_active: bool) -> ClientCall:
        """Return a client's call with its model and message; an idle client's is finished."""
        has_data = bool(self.runner.context.client_stats["samples"][client_id])
        if not (self.step.train and is_active and has_data):
            result = idle_result(self.runner, self.step, block, is_active, has_data)
            return ClientCall(client_id, place, block, result)
        start = client_row(self._start_models, place)
        result = LocalResult(changed={}, loss=np.full(1, np.nan, np.float32), start=start)
        call = ClientCall(client_id, place, block | start, result, trains=True)
        # If all clients have the same model, they reuse one state dict.
        call.stored_weights = self._shared_weights or self.models.state_dict(start)
        if self.runner.has_custom_broadcast:
            call.custom_message = self._receive_message(call)
        return call

    def _arguments(self, call: ClientCall) -> tuple[Client, dict[str, Any], dict[str, Tensor]]:
        """Return a new `client` and `message` for the hook, and the weights that it has received.

        These weights may be partial or empty if they come from a custom message.
        """
        client, message, received_weights = self.runner.client(
            self.step,
            call.id,
            "client_update",
            block=call.block,
            default_weights=call.stored_weights,
            custom_message=call.custom_message,
        )
        if self.runner.has_private_layers:  # They stay on the clients, as FedPer's head does.
            call.result.not_downloaded = self._private_entries(client, received_weights)
        return client, message, received_weights

    def _train_alone(self, call: ClientCall) -> None:
        """Call `client_update`, and finish `call`."""
        if uses_dp_sgd(self.run):
            raise RuntimeError("client_update() would train without DP-SGD; report this as a bug")
        with self._naming_clients([call.id]):
            client, message, received_weights = self._arguments(call)
            corrected = self._correct_steps(call, client)
            update = self._call_hook(call, client, message)
            if corrected:
                exchanges = self.step._position.exchanges
                if conflict := corrected.conflict(client._activity, update, exchanges):
                    raise self.hooks.conflict("client_update", conflict)
                call.result.changed |= blocks.arrays(corrected.new_state())
                del vars(client)["_corrected_steps"]  # It holds copies of the model.
            check_deadline(self.runner, client)
            self._finish(call, client, update, received_weights)

    def _correct_steps(self, call: ClientCall, client: Client) -> CorrectedSteps | None:
        """Make `client.train` apply the method's local update, if it has one."""
        local_update = self.runner.local_update
        if local_update is None:
            return None
        state = blocks.views(local_update.state_in(call.block), self.runner.context.device)
        corrected = CorrectedSteps(local_update, client._own_view, state, self.models.factory)
        vars(client)["_corrected_steps"] = corrected
        return corrected

    def _train_together(self, calls: list[ClientCall]) -> bool:
        """Train on the batched loop and finish the `calls`, or return False and change nothing."""
        runner = self.runner
        clients = []
        received = []
        with self._naming_clients([call.id for call in calls]):
            for call in calls:
                client, _, received_weights = self._arguments(call)
                clients.append(client)
                received.append(received_weights)
            state = self._local_update_state(calls)
            start = self._stacked_starts(calls, received) | state
            is_always_batched = batched_training.is_always_batched(self.run)
            carried = self._carried_moments(calls) if is_always_batched else None
            keeps_moments = is_always_batched and (self.step.remember or self.run.optimizer.carry)
            try:
                trained, moments = batched_training.train_together(
                    runner, self.step, clients, start, carried
                )
            except NeedsPlainLoopError as reason:
                if uses_dp_sgd(self.run):
                    raise RuntimeError(f"DP-SGD cannot train, because {reason}") from reason
                if keeps_moments:  # The plain loop stores them in another form.
                    raise RuntimeError(f"the clients cannot train, because {reason}") from reason
                return False
        new_state = blocks.arrays({name: trained[name] for name in state})
        for row, call in enumerate(calls):
            call.result.changed |= client_row(new_state, row)
        if keeps_moments:
            for row, call in enumerate(calls):
                call.result.changed |= moments.at(slice(row, row + 1)).under(_PRIVATE_MOMENTS)
        for row, (call, client, before) in enumerate(zip(calls, clients, received, strict=True)):
            entries = {name: trained[name][row] for name in self.models.names}
            weights = self.models.factory.to_state(entries)
            with self._naming_clients([call.id]):
                batched_training.prepare_mistake_checks(runner, client, weights)
                self._finish(call, client, {"model": self.models.with_frozen(weights)}, before)
        return True

    def _local_update_state(self, calls: list[ClientCall]) -> Payload:
        """Return the state of the method's local update, with one row per call."""
        local_update = self.runner.local_update
        stored = local_update.state_in(self.block) if local_update else {}
        state = blocks.views(stored, self.runner.context.device, len(self.ids))
        if len(calls) == len(self.ids):
            return state
        return state.at(torch.tensor([call.place for call in calls]))

    def _carried_moments(self, calls: list[ClientCall]) -> Payload | None:
        """Return the optimizer state that the batched loop has stored, with one row per call."""
        stored = {
            name: rows for name, rows in self.block.items() if name.startswith(_PRIVATE_MOMENTS)
        }
        if not stored:
            return None
        moments = blocks.views(stored, self.runner.context.device, len(self.ids))
        places = torch.tensor([call.place for call in calls])
        return moments.inside(_PRIVATE_MOMENTS).at(places)

    def _stacked_starts(
        self, calls: list[ClientCall], received: list[dict[str, Tensor]]
    ) -> dict[str, Tensor]:
        """Return the entries from which the clients train, with one row per call."""
        if not self.runner.has_custom_broadcast:
            models = blocks.views(self._start_models, self.runner.context.device, len(self.ids))
            if len(calls) == len(self.ids):
                return models
            return models.at(torch.tensor([call.place for call in calls]))
        # The tensors that a custom message leaves out have the run's initial values.
        initial = self.models.initial_weights
        starts: dict[str, Tensor] = {}
        for row, weights in enumerate(received):
            self.models.write(initial | weights, self.models.initial, starts, row, len(calls))
        return starts

    def _finish(
        self,
        call: ClientCall,
        client: Client,
        update: Mapping[Any, Any],
        received_weights: Mapping[str, Tensor],
    ) -> None:
        """Store a trained client's update, state and costs in `call`."""
        runner = self.runner

        # 1. Store the update. `sent_weights` is its state dict.
        sent_weights = self._store_update(call, client, update)
        # The client's change counts from `result.start`. That stays the stored model, unless the
        # algorithm itself decides both what is sent and how the updates are combined.
        if runner.has_custom_broadcast and runner.has_custom_aggregate:
            self._set_start_to_received(call, received_weights)

        # 2. Warn about likely mistakes in the hook. The run reports the set `context.warnings`.
        if sent_weights:
            warn_if_model_was_missed(runner, client, received_weights)
        # A loss may have used new parameters, such as a projection head, that nothing has trained.
        # Those that came with the message, such as a teacher's, are not new.
        runner.context.warnings.update(untrained_module_warnings(client, call.custom_message))
        call.custom_message = None  # The chunk must not keep every message alive.

        # 3. Store what stays on the client.
        self._store_state(call, client, received_weights)
        self._record_sent_tensors(call)

        # 4. Store its loss and costs, and check that the training takes effect. On a GPU, this
        # happens after the last client, so that the host waits only once.
        check = partial(
            check_training_is_used, runner, call, client, update, received_weights, sent_weights
        )
        self._unchecked.append((call, client, check))
        if runner.context.device == "cpu":
            self._check_calls()

    def _check_calls(self) -> None:
        """Read the finished calls' numbers from the GPU, store them, and check the training."""
        is_on_gpu = self.runner.context.device != "cpu"
        moved = [has_moved(call) for call, _, _ in self._unchecked if is_on_gpu]
        flags = fetch_numbers([client._activity for _, client, _ in self._unchecked], moved)
        for (call, client, check), flag in zip_longest(self._unchecked, flags):
            call.has_moved = bool(flag)
            with self._naming_clients([call.id]):
                self._store_measurements(call, client)
                check()
        self._unchecked = []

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

    def _receive_message(self, call: ClientCall) -> np.ndarray:
        """Return the encoded message of a custom `broadcast`, and count it as a download."""
        if self.inbox:
            message, size_bytes = self.inbox.messages[call.id]
        else:
            message, size_bytes = self._call_broadcast(call)
        if self.runner.local_update:  # SCAFFOLD's global variate accompanies any message.
            size_bytes += self.runner.local_update.sent_bytes
        call.result.download = np.array([float(size_bytes)])
        return message

    def _call_broadcast(self, call: ClientCall) -> tuple[np.ndarray, int]:
        """Call `broadcast` for a client without an inbox; return the encoded message and its size.

        There are two such cases. In gossip, every client has a server of its own. In asynchronous
        training, a client gets its message from a possibly outdated version of the central server.
        """
        runner = self.runner
        server = runner.server(self.step, call.block, "broadcast", call.id)
        with runner.counting_operations(server):
            message_and_size = self.hooks.call_broadcast(server, call.id, self._hold_message)
        # This returns the entries that the hook has changed. SERVER holds `server.state`.
        hold = self.store.holder(call.id) if self.store else None
        changed = finish_server_hook(runner, "broadcast", server, call.id, self.report, hold)
        if SERVER in changed and self._is_asynchronous():
            raise self.hooks.error(
                "broadcast",
                f"server.state changed, but {self.run.regime.as_setting} cannot keep that change; "
                "change the state in aggregate()",
            )
        call.result.changed |= changed
        call.block |= changed
        return message_and_size

    def _is_asynchronous(self) -> bool:
        """Return whether the run has an asynchronous server."""
        # `run.regime` is the communication protocol. `_models_in_flight` counts the outdated global
        # models that it keeps, which only an asynchronous server does.
        return bool(self.run.regime._models_in_flight(self.run) > 0)

    def _private_entries(self, client: Client, received_weights: Mapping[str, Tensor]) -> set[str]:
        """Return the entry names of the layers that need no download, such as FedPer's head."""
        # An algorithm declares these layers in its method `_not_downloaded`, as state dict keys.
        keys = self.runner.algorithm._not_downloaded(client)
        private = {key: received_weights[key] for key in keys if key in received_weights}
        return set(self.models.factory.to_entries(private))  # This renames keys to entry names.

    def _call_hook(self, call: ClientCall, client: Client, message: dict[str, Any]) -> Any:
        """Return the update that the algorithm's `client_update(client, message)` returns."""
        outcomes = self.runner.outcomes
        client._activity.checks_mistakes = outcomes.claim_mistake_checks(self.step.round)
        _ = client._stored_samples  # This keeps preprocessing out of the counted operations.
        with self.runner.counting_operations(client):
            return self.hooks.call("client_update", client, call.id, message, waits=False)

    def _store_update(
        self, call: ClientCall, client: Client, update: Mapping[Any, Any]
    ) -> dict[str, Tensor]:
        """Check and store an update; return the state dict of its "model".

        The tensors of that state dict must have the shapes of those in `call.stored_weights`.
        """
        result = call.result
        checked = check_update(self.runner, client, update, call.stored_weights)
        # This copies the model to the client's row of `new_models`, and returns views of that row.
        call.sent_tensors = self.models.write(
            checked.model,
            like=call.block,
            block=self.new_models,
            row_index=call.place,
            num_rows=len(self.ids),
        )
        result.extra_bytes = checked.correction_bytes
        result.links = checked.links  # None, unless the update differs by receiver
        if self.runner.has_custom_aggregate:  # The default aggregation uses only the model.
            if checked.packed_items is None:  # The update has nothing besides the model's tensors.
                result.changed[UPDATE] = self.runner.model_only_update
            else:
                result.changed[UPDATE] = self.codec.encode_packed(
                    "client_update", checked.packed_items, self._hold_message
                )
        return checked.model

    def _set_start_to_received(
        self, call: ClientCall, received_weights: Mapping[str, Tensor]
    ) -> None:
        """Set `result.start` to the weights from which a custom `broadcast` has started the client.

        Transforms, which are privacy, attacks and compression, act on the difference between the
        sent model and `result.start`. That is normally the stored model, but a custom `broadcast`
        may have sent other weights. The tensors that it has left out have the run's initial values.
        """
        weights = self.models.initial_weights | dict(received_weights)
        start = self.models.rows(weights, call.block)  # the same weights as entries with one row
        call.result.start = start
        if not self._is_asynchronous():
            return
        started_from_stored = all(start[name].equal(call.block[name]) for name in call.sent_tensors)
        if not started_from_stored:
            raise self.hooks.error(
                "broadcast",
                f"{self.run.regime.as_setting} adds each change to server.model, but the client "
                "started from other weights; send server.model, or use regime.name=server",
            )

    def _store_state(
        self, call: ClientCall, client: Client, received_weights: Mapping[str, Tensor]
    ) -> None:
        """Store what a client keeps for later rounds, or for the round's other exchanges."""
        changed = call.result.changed
        reference = None
        # `client.state` is a cached property, so it appears in `vars` once the hook has used it.
        if self.store and self.runner.context.device != "cpu" and "state" in vars(client):
            packed = self.codec.pack_state("client_update", client)
            reference = self.store.hold(CLIENT, call.id, packed)
        if reference is None:
            changed |= self.codec.encode_changed_state("client_update", client, CLIENT)
        else:
            changed[CLIENT] = reference

        # A custom `broadcast` may send no model in the next exchange, so the client keeps its
        # current one in the entry WEIGHTS until then.
        position = self.step._position
        has_next_exchange = position.exchange < position.exchanges
        if self.runner.has_custom_broadcast and has_next_exchange:
            weights = self._current_weights(client, received_weights)
            changed |= self._encoded(WEIGHTS, call, weights, "client.model")

        # The entry OPTIMIZERS lets the client's next call continue with the optimizers' states. The
        # protocol asks for that with `remember`, and the user with the setting `optimizer.carry`.
        continues_optimizers = self.step.remember or self.run.optimizer.carry
        if continues_optimizers:
            states = self._optimizer_states_to_store(client)
            if states is not None:
                changed |= self._encoded(OPTIMIZERS, call, states, "optimizer")

    def _encoded(self, name: str, call: ClientCall, value: Any, label: str) -> Block:
        """Return a client's entry `name`, which only refers to the value if the GPU can keep it."""
        hold = partial(self.store.hold, name, call.id) if self.store else None
        row, _ = self.codec.encode("client_update", value, label, hold)
        return {name: row}

    def _current_weights(
        self, client: Client, received_weights: Mapping[str, Tensor]
    ) -> dict[str, Tensor]:
        """Return the client's current state dict."""
        # `client.model` is created on first use. Without it, the client still has what it received.
        model = vars(client).get("model")
        weights = model.state_dict() if isinstance(model, torch.nn.Module) else received_weights
        return self.codec.checked_state_dict("client_update", weights, like=received_weights)

    def _optimizer_states_to_store(self, client: Client) -> dict[Any, Any] | list[Any] | None:
        """Return the states of a client's optimizers, or None if none need storing."""
        optimizers = client._activity.optimizers  # those that the hook has created, in that order
        current = {key: optimizer.state_dict()["state"] for key, optimizer in optimizers.items()}
        # `is_split` is true if a round has several exchanges, or one exchange per mini-batch.
        round_has_several_steps = self.step._position.is_split
        if round_has_several_steps:
            return _merge_optimizer_states(client._optimizer_states, current)
        # In the next round, the first optimizer that the hook creates gets the first state of this
        # list, and so on.
        return list(current.values())

    def _store_measurements(self, call: ClientCall, client: Client) -> None:
        """Store a client's loss, logs and costs."""
        result = call.result
        activity = client._activity
        loss, mean_logs = activity.loss_and_logs()  # The logs are averaged by name over this call.
        result.has_loss = loss is not None
        result.loss[0] = np.nan if loss is None else loss
        result.notes |= as_notes(mean_logs)  # Notes become columns of the results.
        if mean_logs:
            # The entry LOGS keeps the last value that was logged under each of these names.
            latest = {name: value for name, value in activity.latest().items() if name in mean_logs}
            if self.step._position.exchanges > 1:  # Each exchange may log under other names.
                stored = call.block.get(LOGS, EMPTY)  # `EMPTY` decodes to {}.
                latest = self.codec.decode(stored) | latest
            result.changed[LOGS], _ = self.codec.encode("client_update", latest, "the log")

        result.steps = activity.gradient_steps
        self.report.effort.add(activity.effort)
        if activity.sent_bytes or activity.received_bytes:  # bytes that the hook has counted itself
            result.counted = (activity.sent_bytes, activity.received_bytes)
        if self.run.devices is not None:  # The run simulates the time that devices take.
            # The simulated clock multiplies the duration of an ordinary local update by `fits`.
            result.fits = self._relative_work(client)

    def _relative_work(self, client: Client) -> float:
        """Return a client's computation as a multiple of one ordinary local update.

        For example, the result is 2 for a client that trains two models on its data.
        """
        activity = client._activity
        flops_per_sample, _ = self.runner.context.flops_per_sample  # in training, not in inference
        if overrides_hook(self.run.optimizer, "perturb"):  # SAM computes two gradients per step.
            flops_per_sample *= 2
        # The work is measured in training samples. If the hook's operations have been counted, they
        # are converted to that unit. Otherwise, the samples that it has read count.
        work_samples: float
        if activity.flop_counter:
            work_samples = activity.flop_counter.total / flops_per_sample
        else:
            work_samples = activity.samples
        # `step_samples` returns the samples of an ordinary update, for each of the given clients.
        sizes = np.array([client._epoch_length])
        ordinary_samples = step_samples(self.run.local, self.step, [client.id], sizes)[0]
        return float(work_samples / ordinary_samples)

    def _record_sent_tensors(self, call: ClientCall) -> None:
        """Record which model tensors a client sends after training, such as the body in FedPer."""
        # The tensors named in `result.withheld` do not count as traffic. They are those that the
        # update lacks. Under differential privacy (`protects_whole_message`), the set stays empty,
        # because the client's choice of tensors could reveal its data.
        result = call.result
        names = self.models.names
        if not self.runner.protects_whole_message:
            result.withheld = set(names) - call.sent_tensors.keys()
        # The entry MASK has one number per model tensor, which is 1 if the client sends it. The
        # aggregation reads it, and it stays stored for the steps in which the client is idle.
        is_sent = [name not in result.withheld for name in names]
        result.changed[MASK] = np.array([is_sent], np.float32)

    def _joined(self, calls: list[ClientCall]) -> tuple[slice, LocalResult]:
        """Return the part of the chunk that consecutive calls cover, and their joint result."""
        rows = slice(calls[0].place, calls[-1].place + 1)
        joint = calls[0].result
        if len(calls) > 1:
            joint = concatenate_results([call.result for call in calls])
        new_models = {name: self.new_models[name][rows] for name in calls[0].sent_tensors}
        joint.changed = new_models | joint.changed
        return rows, joint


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
