"""Call `client_update` for a worker's live nodes, and put their messages into its outbox.

The host waits for a GPU only after the last node. The checks of a message and its byte count are
repeated only when its structure changes.

A live node is a gossip client whose tensors stay on the device between a round's exchanges of
messages. `step` is the plan of one exchange, and `step.cohort` marks its active nodes. A node's
weights and the model in its message are flat vectors, whose `views` form a state dict.
`client._activity` records what the hook has done besides returning a value, such as its losses.

`LiveNodes` holds the nodes. Its `runner` has the run's settings (`run`), this worker's clients and
warnings (`context`), the model's tensors (`models`), and the means to call the algorithm (`hooks`).
`runner.outcomes` records what the calls have trained, for warnings about mistakes in an algorithm.
"""

from __future__ import annotations

import time
from typing import Any

import numpy as np

from fedscale.algorithms._runtime import advice
from fedscale.algorithms._runtime.activity import fetch_numbers
from fedscale.algorithms._runtime.entries import LOGS, OPTIMIZERS
from fedscale.algorithms._runtime.outcomes import has_values, untrained_module_warnings
from fedscale.algorithms._runtime.parties import Client
from fedscale.engine._algorithms.live_nodes import LiveNodes
from fedscale.engine._algorithms.node import Node
from fedscale.engine._algorithms.runner import as_notes
from fedscale.engine._algorithms.updates import CheckedUpdate, check_update
from fedscale.engine.errors import WORKER_ERRORS, ClientFailedError, error_context, failure_text
from fedscale.engine.rows import StageReport
from fedscale.engine.traffic import Traffic
from fedscale.engine.training import check_finite
from fedscale.steps.step import Step


class LiveTraining:
    """The local updates of one exchange."""

    def __init__(self, live: LiveNodes, step: Step) -> None:
        self.live = live
        self.runner = live.runner
        self.step = step
        self.report = StageReport()
        self.seeds = dict(zip(live.store.clients, live.seeds("client_update", step), strict=True))
        self.clients: dict[int, Client] = {}
        self.unchecked: list[tuple[Client, bool, bool]] = []
        """(client, whether it sent a model, whether that is unchanged) for `update_warnings`, which
        must wait until the losses have been copied from the GPU."""

    def run(self) -> StageReport:
        """Train the active nodes that have samples, and return their losses and traffic."""
        started = time.perf_counter()
        step = self.step
        ids = self.runner.context.ids
        has_samples = self.runner.context.client_stats["samples"][ids] > 0
        trains = (step.cohort.at(ids) & has_samples).tolist()
        receiver_counts = step.message_counts.at(ids).tolist()
        nodes = zip(self.live.nodes.values(), trains, receiver_counts, strict=True)
        with self.runner.hooks.session():  # The global generators are restored once, at its end.
            for node, is_training, receivers in nodes:
                try:
                    if is_training:
                        self._train(node, receivers)
                    else:
                        self._rest(node, receivers)
                except WORKER_ERRORS:
                    raise
                except Exception as error:
                    text = failure_text(f"round {step.round}", [node.id], error)
                    raise ClientFailedError(text) from error
            # The calls must not have changed the algorithm's attributes or the frozen weights.
            self.runner.hooks.check_shared_values("client_update")
        with error_context(f"round {step.round}", ids):
            self._record_measurements(ids)
        self.report.train_seconds = time.perf_counter() - started
        return self.report

    def _rest(self, node: Node, receivers: int) -> None:
        """Let a node that does not train send the tensors that it sent last, unchanged."""
        message = node.message
        message.items = None
        message.is_update = False
        # The default aggregation still mixes this node's model, but a custom one gets nothing.
        if not self.runner.has_custom_aggregate:
            message.model.vector.copy_(node.weights.vector)
            self._count_bytes(node, CheckedUpdate(model={}), receivers)

    def _train(self, node: Node, receivers: int) -> None:
        """Call `client_update` for a node, and make the result its message to `receivers` nodes."""
        live = self.live
        runner = self.runner
        client = live.client(node, self.step, "client_update")
        self.clients[node.id] = client
        state = node.weights.views
        # A hook that may change its message in place gets a copy, in a buffer that is reused.
        if not runner.ignores_message["client_update"]:
            state = live.scratch(0).hand_out(node.weights, live.layout.names)
        model = runner.models.with_frozen(state) if runner.models.frozen else dict(state)
        # The client reuses the node's module, and its optimizers continue from their last state.
        # `_delivered` lets the client notice tensors that a subclass replaces in the message.
        vars(client).update(_module=node.module, _delivered=dict(model))
        vars(client)["_moments"] = node.kept[OPTIMIZERS].value()
        # The expensive checks for mistakes apply to one node per round.
        client._activity.is_watched = runner.outcomes.watches(self.step.round)

        message = {"model": model}
        update = runner.hooks.call_among_many("client_update", client, self.seeds[node.id], message)

        checked = check_update(runner, client, update, like={})  # No tensor changes its size here.
        self._write_message(node, checked)
        # The node keeps `client.state` and the optimizers' state (moments) for its next call.
        has_state = live.keep_state("client_update", client)
        live.keep_moments("client_update", client, node.kept[OPTIMIZERS])
        has_new_structure = self._count_bytes(node, checked, receivers)
        # The search for mistakes is repeated in the round's second mini-batch, which is the first
        # in which an optimizer can have lost its momentum.
        if has_new_structure or self.step._position.batch == 2:
            other_items = [value for key, value in update.items() if key != "model"]
            other_values = [other_items, client.state if has_state else None]
            self._look_for_mistakes(node, client, checked, other_values)

    def _write_message(self, node: Node, update: CheckedUpdate) -> None:
        """Copy an update into the node's message."""
        message = node.message
        names = self.live.layout.names
        entries = self.runner.models.factory.to_entries(update.model)
        if len(entries) < len(names):  # A tensor that the update leaves out is unchanged.
            message.model.vector.copy_(node.weights.vector)
            names = tuple(name for name in names if name in entries)
        message.model.write(entries)
        message.names = names
        message.is_update = True
        message.items = None  # the update's values besides "model", which only `aggregate` reads
        if update.items and self.runner.has_custom_aggregate:
            message.items = update.items.copy()

    def _count_bytes(self, node: Node, update: CheckedUpdate, receivers: int) -> bool:
        """Add a node's message to the traffic, and return whether its structure is new.

        The structure is all that determines the message's size, which is cached in `node.traffic`.
        """
        links = update.links  # Arrays with one value per receiver, or None if all get the same
        names = node.message.names
        addresses = None if links is None else [column.tolist() for column in links]
        structure = (names, update.extra_bytes, addresses, receivers)
        is_new = structure != node.structure
        if is_new or node.traffic is None:
            node.structure = structure
            node.traffic = Traffic.of(
                self.runner.run,
                self.step,
                ids=np.array([node.id]),
                block=self.runner.models.initial,
                sent=names,
                outgoing=None,  # Neither compression nor another transform changes the size.
                extra=update.extra_bytes,
                model=np.zeros(1),  # No server sends a model.
                links=links,
            )
        self.report.add_traffic(node.traffic)
        # A link of 0 bytes from a node to itself marks a node that chose its receivers.
        if links is not None:
            self.report.links.append((node.id, node.id, 0))
        return is_new

    def _look_for_mistakes(
        self, node: Node, client: Client, update: CheckedUpdate, others: list[Any]
    ) -> None:
        """Look for mistakes in a call; `others` are the values that it has sent or kept."""
        runner = self.runner
        names = node.message.names
        # Sending the received weights back is no mistake if the client's step may be taken in
        # another call (`defers_step`), as when it has sent or kept a gradient.
        is_unchanged = (
            client._activity.is_watched
            and bool(names)
            and not runner.defers_step(client, has_values(others))
            and node.message.model.vector.equal(node.weights.vector)
        )
        self.unchecked.append((client, bool(names), is_unchanged))
        runner.context.warnings.update(untrained_module_warnings(client, None))
        is_whole = len(names) == len(self.live.layout.names)
        runner.outcomes.record_update(client, node.weights.views, update.model, others, is_whole)

    def _record_measurements(self, ids: np.ndarray) -> None:
        """Report the losses, logs and effort of all nodes, and check that they are finite."""
        report = self.report
        fetch_numbers([client._activity for client in self.clients.values()])
        losses = np.full(len(ids), np.nan, np.float32)
        is_idle = np.ones(len(ids), bool)
        for node_id, client in self.clients.items():
            activity = client._activity
            loss, logs = activity.loss_and_logs()
            if loss is not None:
                place = node_id - ids[0]  # A worker's IDs are consecutive.
                losses[place] = loss
                is_idle[place] = False
            if logs:
                report.notes.append(as_notes(logs))
                latest = activity.latest()
                self._keep_logs(self.live.nodes[node_id], {name: latest[name] for name in logs})
            report.gradient_steps += activity.gradient_steps
            report.effort.add(activity.effort)
            report.bytes_sent += activity.sent
            report.bytes_downloaded += activity.received
        report.losses.append(losses)

        check_finite(self.runner.run, self.step, ids, losses, is_idle, {"models": self.live.outbox})
        for client, has_model, is_unchanged in self.unchecked:
            warnings = advice.update_warnings(client, has_model, is_unchanged)
            self.runner.context.warnings.update(warnings)

    def _keep_logs(self, node: Node, latest: dict[str, float]) -> None:
        if self.step._position.exchanges > 1:  # Each exchange may log other columns.
            earlier = node.logs
            if not earlier:
                stored = self.live.store.read(np.array([node.id]), [LOGS])
                earlier = self.runner.hooks.decode(stored[LOGS])
            latest = earlier | latest
        node.logs = latest
