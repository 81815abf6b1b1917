"""Call `client_update` for a worker's live nodes, and put their messages into its outbox.

A round of gossip can have several exchanges, in each of which clients train, send and aggregate. A
live node is a client whose tensors stay on the device between these exchanges.

`LiveTraining.run` handles the training of one exchange. It trains the nodes one after another and
reads their losses only at the end, so that the host waits for a GPU just once. Along the way, it
collects warnings about likely mistakes in the user's algorithm.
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
        """Prepare the exchange with the plan `step` for this worker's nodes, which `live` holds."""
        self.live = live
        self.runner = live.runner
        """The object that holds the run's settings and model, and calls the algorithm's hooks."""
        self.step = step
        self.report = StageReport()
        self.seeds = dict(zip(live.store.clients, live.seeds("client_update", step), strict=True))
        """The seed of each node's call, by node ID."""
        self.clients: dict[int, Client] = {}
        """The `client` argument of each call that has been made, by node ID."""
        self.unchecked: list[tuple[Client, bool, bool]] = []
        """The calls whose warnings must wait until the losses have been copied from the GPU.

        Each item is (client, whether it sent a model, whether that model is unchanged).
        """

    def run(self) -> StageReport:
        """Train the active nodes that have samples, and return their losses and traffic."""
        started = time.perf_counter()
        step = self.step
        ids = self.runner.context.ids  # the IDs of this worker's nodes
        has_samples = self.runner.context.client_stats["samples"][ids] > 0
        # `step.cohort` marks the active nodes, and `at` selects the values of the given nodes.
        trains = (step.cohort.at(ids) & has_samples).tolist()
        receiver_counts = step.message_counts.at(ids).tolist()
        nodes = zip(self.live.nodes.values(), trains, receiver_counts, strict=True)
        # A session restores the global random generators once at its end, not after every call.
        with self.runner.hooks.session():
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
        """Prepare the message of a node that does not train in this exchange."""
        message = node.message
        message.items = None
        message.is_update = False
        # A custom `aggregate` gets nothing from such a node. The default aggregation still mixes
        # its model, so the node sends its current weights under the names of its last message.
        if not self.runner.has_custom_aggregate:
            # The weights and the message's model are each stored as one flat `vector`.
            message.model.vector.copy_(node.weights.vector)
            empty_update = CheckedUpdate(model={})  # It adds no bytes to those of the weights.
            self._count_bytes(node, empty_update, receivers)

    def _train(self, node: Node, receivers: int) -> None:
        """Call `client_update` for a node, and make the result its message to `receivers` nodes."""
        live = self.live
        runner = self.runner
        client = live.client(node, self.step, "client_update")
        self.clients[node.id] = client

        # The hook receives the node's weights as a state dict.
        weights = node.weights.views  # These tensors are views of the node's flat vector.
        may_modify_weights = not runner.ignores_message["client_update"]
        if may_modify_weights:
            # `hand_out` copies the weights into a reusable buffer and returns its state dict.
            weights = live.scratch(0).hand_out(node.weights, live.layout.names)
        # The nodes do not store frozen weights, so `with_frozen` adds them if the model has any.
        model = runner.models.with_frozen(weights) if runner.models.frozen else dict(weights)

        # `Client` refuses assignments, so its private attributes are set through `vars`. It reuses
        # the node's module. By comparing the message with `_delivered`, it notices if a subclass
        # of the algorithm replaces some of the tensors.
        vars(client).update(_module=node.module, _delivered=dict(model))
        # The client's optimizers continue from their last state, which is called their moments.
        vars(client)["_moments"] = node.kept[OPTIMIZERS].value()
        # `_activity` records what the call does, such as its losses. `watches` is true for one call
        # per round, and only that call gets the expensive checks for mistakes.
        client._activity.is_watched = runner.outcomes.watches(self.step.round)

        message = {"model": model}
        update = runner.hooks.call_among_many("client_update", client, self.seeds[node.id], message)

        # `check_update` separates the update's model from its other items. Its argument `like`
        # would list the tensors that change in size, which a live node does not have.
        checked = check_update(runner, client, update, like={})
        self._write_message(node, checked)
        # The node keeps `client.state` and the optimizers' moments for its next call.
        has_state = live.keep_state("client_update", client)
        live.keep_moments("client_update", client, node.kept[OPTIMIZERS])
        has_new_structure = self._count_bytes(node, checked, receivers)

        # To save time, a call is checked for mistakes in only two cases: if its message differs in
        # structure from the last one, and in the round's second mini-batch. That mini-batch is the
        # first in which an optimizer can have lost its momentum.
        is_second_batch = self.step._position.batch == 2
        if has_new_structure or is_second_batch:
            other_items = [value for key, value in update.items() if key != "model"]
            other_values = [other_items, client.state if has_state else None]
            self._look_for_mistakes(node, client, checked, other_values)

    def _write_message(self, node: Node, update: CheckedUpdate) -> None:
        """Copy an update into the node's message."""
        message = node.message
        # The engine has its own names for a model's tensors. `layout.names` lists all of them, and
        # `to_entries` converts the keys of a state dict to these names.
        all_names = self.live.layout.names
        entries = self.runner.models.factory.to_entries(update.model)
        if len(entries) < len(all_names):
            # The tensors that the update leaves out keep the node's current values.
            message.model.vector.copy_(node.weights.vector)
            sent_names = tuple(name for name in all_names if name in entries)
        else:
            sent_names = all_names
        message.model.write(entries)
        message.names = sent_names
        message.is_update = True
        # The items are the update's values besides "model". Only a custom `aggregate` reads them.
        message.items = None
        if update.items and self.runner.has_custom_aggregate:
            message.items = update.items.copy()

    def _count_bytes(self, node: Node, update: CheckedUpdate, receivers: int) -> bool:
        """Add a node's message to the traffic, and return whether its structure is new.

        A message's structure consists of its tensor names, extra bytes and receivers. These
        determine its size, so the count in `node.traffic` is reused until the structure changes.
        """
        # `links` is None if all receivers get the same message. Otherwise it has three arrays: the
        # receivers, whether each gets the model, and the bytes that are meant for each alone.
        links = update.links
        link_lists = None if links is None else [column.tolist() for column in links]
        names = node.message.names
        structure = (names, update.extra_bytes, link_lists, receivers)
        is_new = structure != node.structure
        if is_new or node.traffic is None:
            node.structure = structure
            node.traffic = Traffic.of(
                self.runner.run,
                self.step,
                ids=np.array([node.id]),
                block=self.runner.models.initial,  # The initial model has the same tensor sizes.
                sent=names,
                outgoing=None,  # Neither compression nor another transform changes the size.
                extra=update.extra_bytes,
                model=np.zeros(1),  # No server sends a model.
                links=links,
            )
        self.report.add_traffic(node.traffic)
        # `report.links` lists (sender, receiver, bytes). By convention, 0 bytes from a node to
        # itself mark a node that has chosen its receivers.
        if links is not None:
            self.report.links.append((node.id, node.id, 0))
        return is_new

    def _look_for_mistakes(
        self, node: Node, client: Client, update: CheckedUpdate, other_values: list[Any]
    ) -> None:
        """Collect the evidence for warnings about a call of `client_update`.

        `other_values` holds what the call has sent besides the model, or kept in `client.state`.
        """
        runner = self.runner
        sent_names = node.message.names
        has_model = bool(sent_names)
        # Sending the received weights back is usually a mistake. It is correct if the training step
        # may be taken in another call (`defers_step`), as when the client has sent or kept a
        # gradient. `has_values` returns whether there are arrays that could be such a gradient.
        is_unchanged = (
            client._activity.is_watched
            and has_model
            and not runner.defers_step(client, has_values(other_values))
            and node.message.model.vector.equal(node.weights.vector)
        )
        self.unchecked.append((client, has_model, is_unchanged))

        # Warn if the loss has used parameters outside the model that nothing trains.
        runner.context.warnings.update(untrained_module_warnings(client, message=None))
        # `outcomes` records whether trained parameters were lost, because they were neither sent
        # nor kept.
        sends_whole_model = len(sent_names) == len(self.live.layout.names)
        runner.outcomes.record_update(
            client, node.weights.views, update.model, other_values, sends_whole_model
        )

    def _record_measurements(self, ids: np.ndarray) -> None:
        """Report the losses, logs and effort of all nodes, and check that they are finite."""
        report = self.report
        # This copies the losses and logged values of all calls from the GPU in one transfer.
        fetch_numbers([client._activity for client in self.clients.values()])
        losses = np.full(len(ids), np.nan, np.float32)
        is_idle = np.ones(len(ids), bool)
        for node_id, client in self.clients.items():
            activity = client._activity
            loss, logs = activity.loss_and_logs()  # `logs` has the mean of each logged value.
            if loss is not None:
                place = node_id - ids[0]  # A worker's IDs are consecutive.
                losses[place] = loss
                is_idle[place] = False
            if logs:
                report.notes.append(as_notes(logs))
                # The report gets the means, but the node keeps the last value under each name.
                latest = activity.latest()
                self._keep_logs(self.live.nodes[node_id], {name: latest[name] for name in logs})
            report.gradient_steps += activity.gradient_steps
            report.effort.add(activity.effort)
            report.bytes_sent += activity.sent
            report.bytes_downloaded += activity.received
        report.losses.append(losses)

        # The rows of `outbox` are the models in the nodes' messages. An idle node has no loss.
        check_finite(self.runner.run, self.step, ids, losses, is_idle, {"models": self.live.outbox})
        for client, has_model, is_unchanged in self.unchecked:
            warnings = advice.update_warnings(client, has_model, is_unchanged)
            self.runner.context.warnings.update(warnings)

    def _keep_logs(self, node: Node, latest: dict[str, float]) -> None:
        """Set `node.logs`, which is written to the client store at the end of the round."""
        if self.step._position.exchanges <= 1:
            node.logs = latest
            return
        # Each of several exchanges may log other names, so the earlier values are kept too. Until
        # the node has logged something in this round, these are the values in the store.
        earlier = node.logs
        if not earlier:
            stored = self.live.store.read(np.array([node.id]), [LOGS])
            earlier = self.runner.hooks.decode(stored[LOGS])
        node.logs = earlier | latest
