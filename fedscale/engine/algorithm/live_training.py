"""Call `client_update` for a worker's live nodes, and put their messages into its outbox.

A round of gossip can have several exchanges, in each of which clients train, send and aggregate. A
live node is a client whose tensors stay on the device between these exchanges.

`LiveTraining.run` handles the training of one exchange. For each node, it calls the hook
`client_update` of the user's algorithm, and copies the update that the hook returns into the node's
outgoing message. The neighbours aggregate these messages after `run` has returned.

With the default `client_update`, groups of nodes may train together. Otherwise, the nodes train one
after another. Their losses are read only at the end, so that the host waits for a GPU just once.
Along the way, `run` collects warnings about likely mistakes in the algorithm.
"""

from __future__ import annotations

import time
from functools import cached_property
from typing import Any

import numpy as np

from fedscale.algorithms.runtime import advice
from fedscale.algorithms.runtime.activity import fetch_numbers
from fedscale.algorithms.runtime.entries import LOGS, OPTIMIZERS
from fedscale.algorithms.runtime.outcomes import holds_arrays, untrained_module_warnings
from fedscale.algorithms.runtime.parties import Client
from fedscale.core.containers.slicing import batch_slices
from fedscale.core.steps.step import Step
from fedscale.engine.algorithm import batched_training
from fedscale.engine.algorithm.live_batching import NodeGroup
from fedscale.engine.algorithm.live_nodes import LiveNodes
from fedscale.engine.algorithm.node import Node
from fedscale.engine.algorithm.runner import as_notes
from fedscale.engine.algorithm.training_checks import values_besides_model
from fedscale.engine.algorithm.updates import CheckedUpdate, check_update
from fedscale.engine.errors import WORKER_ERRORS, ClientFailedError, error_context, failure_text
from fedscale.engine.rounds.local_result import check_finite
from fedscale.engine.rounds.traffic import Links, Traffic
from fedscale.engine.rows import StageReport


class LiveTraining:
    """The local updates of one exchange."""

    def __init__(self, live: LiveNodes, step: Step) -> None:
        """Prepare the exchange with the plan `step` for this worker's nodes, which `live` holds."""
        self.live = live
        """The worker's nodes. `live.nodes` maps each ID to a `Node`, which holds that client's
        current `weights`, its outgoing `message` and the state that it has `kept` between calls."""
        self.runner = live.runner
        """The object that holds the run's settings and model, and calls the algorithm's hooks."""
        self.step = step
        self.report = StageReport()
        """The losses, logged values, traffic and time of this exchange, which `run` returns."""
        self.clients: dict[int, Client] = {}
        """The `client` argument of each call that has been made, by node ID."""
        self.calls_to_warn_about: list[tuple[Client, bool, bool]] = []
        """The calls whose warnings must wait until the losses have been copied from the GPU.

        Each item is (client, whether it sent a model, whether that model is unchanged).
        """

    @cached_property
    def seeds(self) -> dict[int, int]:
        """The seed of each node's call, by node ID."""
        node_ids = self.live.store.clients  # The store holds this worker's nodes between rounds.
        return dict(zip(node_ids, self.live.seeds("client_update", self.step), strict=True))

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
            with error_context(f"round {step.round}", ids):
                batched_clients = self._train_groups(ids[trains].tolist())
            for node, is_training, num_receivers in nodes:
                try:
                    if node.id in batched_clients:
                        self._finish_batched(node, batched_clients[node.id], num_receivers)
                    elif is_training:
                        self._train(node, num_receivers)
                    else:
                        self._prepare_idle_message(node, num_receivers)
                except WORKER_ERRORS:  # These errors already have a complete message.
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

    def _train_groups(self, training_ids: list[int]) -> dict[int, Client]:
        """Train the nodes that can use the batched loop, and return their clients by ID."""
        live = self.live
        if live.groups is None:  # The same nodes train in all exchanges of a round.
            live.groups = self._form_groups([live.nodes[node_id] for node_id in training_ids])
        trained: dict[int, Client] = {}
        for group in live.groups:
            if not group.is_batched:
                continue
            clients = [live.client(node, self.step, "client_update") for node in group.nodes]
            if group.train(self.step, clients, live.weights, live.outbox):
                trained |= {client.id: client for client in clients}
        return trained

    def _form_groups(self, nodes: list[Node]) -> list[NodeGroup]:
        if batched_training.obstacle(self.runner, self.step, has_live_nodes=True):
            return []
        size = batched_training.group_size(self.runner)
        members = (nodes[rows] for rows in batch_slices(len(nodes), size))
        return [NodeGroup(self.runner, group, self.live.max_value_bytes) for group in members]

    def _finish_batched(self, node: Node, client: Client, num_receivers: int) -> None:
        """Complete the message of a node whose trained model is already in the outbox."""
        runner = self.runner
        outgoing = node.message
        self.clients[node.id] = client
        if outgoing.has_trained:  # Only the weights differ from those of its previous message.
            self._count_bytes(node, num_receivers, outgoing.correction_bytes)
            return
        weights = runner.models.factory.to_state(outgoing.model.entries)
        batched_training.prepare_mistake_checks(runner, client, weights)
        self._finish(node, client, {"model": runner.models.with_frozen(weights)}, num_receivers)

    def _prepare_idle_message(self, node: Node, num_receivers: int) -> None:
        """Prepare the message of a node that does not train in this exchange."""
        outgoing = node.message
        outgoing.packed_items = None
        outgoing.has_trained = False  # A custom `aggregate` hook skips messages with this mark.
        if self.runner.has_custom_aggregate:
            return
        # The default aggregation averages over all neighbours, whether they have trained or not.
        # The node therefore sends the same tensors as last time, with their current values. Both
        # models are stored as one flat `vector`.
        outgoing.model.vector.copy_(node.weights.vector)
        self._count_bytes(node, num_receivers, correction_bytes=0)

    def _train(self, node: Node, num_receivers: int) -> None:
        """Call `client_update` for a node, and make the result the node's outgoing message."""
        live = self.live
        runner = self.runner
        client = live.client(node, self.step, "client_update")  # the hook's first argument
        self.clients[node.id] = client

        # 1. Build the state dict from which the hook starts. It holds the node's own weights.
        weights = node.weights.state_dict  # These tensors are views, not copies.
        # `ignores_message` is true for a hook that certainly does not modify its second argument,
        # such as the default hook. Any other hook gets a copy, which protects the node's weights.
        may_modify_weights = not runner.ignores_message["client_update"]
        if may_modify_weights:
            buffer = live.scratch(0)  # All calls reuse this model-sized buffer.
            weights = buffer.load_and_view(node.weights, live.layout.names)
        # The nodes do not store frozen weights, so `with_frozen` adds them if the model has any.
        state_dict = runner.models.with_frozen(weights) if runner.models.frozen else dict(weights)

        # 2. Prepare the client. `Client` refuses assignments, so they go through `vars`.
        attributes = vars(client)
        attributes["_reused_module"] = node.module
        # A subclass may replace tensors in the state dict and then call the default hook. That hook
        # compares the state dict with this shallow copy, and loads only the replaced tensors.
        attributes["_delivered_tensors"] = dict(state_dict)
        attributes["_optimizer_states"] = node.kept[OPTIMIZERS].value()
        client._activity.checks_mistakes = runner.outcomes.claim_mistake_checks(self.step.round)

        # 3. Call `client_update(client, incoming)` with the node's seed. `call_in_session` leaves
        # the final checks and the reading of the loss to `run`, which does them once for all nodes.
        incoming = {"model": state_dict}
        seed = self.seeds[node.id]
        result = runner.hooks.call_in_session("client_update", client, seed, incoming)
        self._finish(node, client, result, num_receivers)

    def _finish(self, node: Node, client: Client, result: Any, num_receivers: int) -> None:
        """Check and send a node's `result`, a dict such as {"model": ..., "control": ...}."""
        live = self.live
        runner = self.runner
        resized_tensors: dict[str, Any] = {}  # All tensors must keep their initial shapes.
        update = check_update(runner, client, result, like=resized_tensors)
        self._write_message(node, update)
        # `has_state` says that the hook has used `client.state` and left it non-empty.
        has_state = live.keep_state("client_update", client)
        live.keep_optimizer_states("client_update", client, node.kept[OPTIMIZERS])
        has_new_size_key = self._count_bytes(
            node, num_receivers, update.correction_bytes, update.links
        )

        # Look for mistakes. Doing so after every mini-batch would be slow, so only two kinds of
        # call are checked:
        # - The message is the node's first in this round, or it differs from the previous one in
        #   its tensor names, size or receivers.
        # - The hook is called once per mini-batch, and this is the round's second mini-batch. It is
        #   the first that can reveal an optimizer that loses its momentum between calls.
        is_second_batch = self.step._position.batch == 2
        if has_new_size_key or is_second_batch:
            other_values = values_besides_model(client, result, has_state)
            self._look_for_mistakes(node, client, update, other_values)

    def _write_message(self, node: Node, update: CheckedUpdate) -> None:
        """Copy an update into the node's outgoing message.

        The message's model is one row of the matrix `live.outbox`, so it always has all tensors.
        Its `sent_names` say which of them count as sent.
        """
        outgoing = node.message
        # The engine has its own names for a model's tensors. `layout.names` lists all of them, and
        # `to_entries` converts the keys of a state dict to these names.
        all_names = self.live.layout.names
        sent_tensors = self.runner.models.factory.to_entries(update.model)
        if len(sent_tensors) < len(all_names):
            # The tensors that the update leaves out keep the node's current values.
            outgoing.model.vector.copy_(node.weights.vector)
            sent_names = tuple(name for name in all_names if name in sent_tensors)
        else:
            sent_names = all_names
        outgoing.model.write(sent_tensors)
        outgoing.sent_names = sent_names
        outgoing.has_trained = True
        outgoing.correction_bytes = update.correction_bytes
        outgoing.packed_items = None
        if update.packed_items and self.runner.has_custom_aggregate:  # Nothing else reads them.
            outgoing.packed_items = update.packed_items.copy()

    def _count_bytes(
        self, node: Node, num_receivers: int, correction_bytes: int, links: Links | None = None
    ) -> bool:
        """Add a node's message to the traffic, and return whether its size key is new.

        The size key consists of all that determines a message's size: its tensor names, its further
        bytes and its receivers. The count in `node.traffic` is reused until that key changes.
        """
        # `links` is None if all neighbours get the same message. If the hook has chosen receivers
        # with `fs.To`, it has three arrays: the receivers, whether each gets the model, and the
        # bytes that are meant for each alone. Unlike arrays, lists can be compared with `!=`.
        link_lists = None if links is None else [column.tolist() for column in links]
        sent_names = node.message.sent_names
        size_key = (sent_names, correction_bytes, link_lists, num_receivers)
        is_new = size_key != node.size_key
        if is_new or node.traffic is None:
            node.size_key = size_key
            # `Traffic.of` counts the bytes of a group of clients, which here has only one member.
            node.traffic = Traffic.of(
                self.runner.run,
                self.step,
                ids=np.array([node.id]),
                block=self.runner.models.initial,  # It reads the tensors' sizes from this model.
                sent=sent_names,
                outgoing=None,  # The update is not compressed or otherwise transformed.
                extra=correction_bytes,
                model=np.zeros(1),  # The node downloads 0 bytes from a server, as there is none.
                links=links,
            )
        self.report.add_traffic(node.traffic)
        if links is not None:
            # The node has chosen its own receivers, so the graph's mixing rate `rho` does not
            # describe this round. The results omit `rho` whenever the list `report.links` of
            # (sender, receiver, bytes) is non-empty. An empty message to the node itself has that
            # effect without adding any traffic.
            self.report.links.append((node.id, node.id, 0))
        return is_new

    def _look_for_mistakes(
        self, node: Node, client: Client, update: CheckedUpdate, other_values: list[Any]
    ) -> None:
        """Collect the evidence for warnings about three mistakes in a call of `client_update`.

        `other_values` holds what the call has sent besides the model, or kept in `client.state`.
        """
        runner = self.runner
        sent_names = node.message.sent_names
        has_model = bool(sent_names)

        # 1. The hook sends exactly the weights that it received, so it has probably forgotten to
        # train them. This is intended if the hook only computes a gradient for a later step.
        # `defers_step` recognizes that case, for example if there is an array among
        # `other_values`. Comparing the weights is expensive, so only one call per round does it.
        is_unchanged = (
            client._activity.checks_mistakes
            and has_model
            and not runner.defers_step(client, holds_arrays(other_values))
            and node.message.model.vector.equal(node.weights.vector)
        )
        # A loss of zero would explain the unchanged weights too, so the warning waits for the loss.
        self.calls_to_warn_about.append((client, has_model, is_unchanged))

        # 2. The loss uses parameters outside the model, such as a projection head, that nothing
        # trains. Parameters from a server's `message` would be exempt, but no server sends one.
        runner.context.warnings.update(untrained_module_warnings(client, message=None))

        # 3. The hook has trained parameters that it neither sends nor keeps. `record_update` notes
        # this, and the run then ends with a warning that the training was discarded.
        sends_whole_model = len(sent_names) == len(self.live.layout.names)
        runner.outcomes.record_update(
            client,
            received=node.weights.state_dict,
            sent=update.model,
            other_values=other_values,
            is_kept=sends_whole_model,  # If the whole model is sent, no training can be lost.
        )

    def _record_measurements(self, ids: np.ndarray) -> None:
        """Report the losses, logs and effort of all nodes, and check that they are finite."""
        report = self.report
        # This copies the losses and logged values of all calls from the GPU in one transfer.
        live = self.live
        totals = [live.outbox.sum()]
        if live.unchecked_total is not None:
            totals.append(live.unchecked_total)
            live.unchecked_total = None
        activities = [client._activity for client in self.clients.values()]
        sent_total, *aggregated_totals = fetch_numbers(activities, totals)
        for total in aggregated_totals:
            live.check_aggregated(total, self.step.round)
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
                # The report calls logged values notes, and `as_notes` wraps each in an array.
                report.notes.append(as_notes(logs))
                # The report gets the means, but the node keeps the last value under each name.
                latest = activity.latest()
                self._keep_logs(self.live.nodes[node_id], {name: latest[name] for name in logs})
            report.gradient_steps += activity.gradient_steps
            report.effort.add(activity.effort)  # the samples and weights of its backward passes
            # These are the additional bytes that the hook has declared with `count_bytes`.
            report.bytes_sent += activity.sent_bytes
            report.bytes_downloaded += activity.received_bytes
        report.losses.append(losses)

        # `check_finite` raises an error if a node has diverged. It checks the losses of the nodes
        # that are not idle, and the matrix `outbox`, whose rows `_write_message` has filled.
        check_finite(
            self.runner.run, self.step, ids, losses, is_idle, {"models": live.outbox}, sent_total
        )
        for client, has_model, is_unchanged in self.calls_to_warn_about:
            warnings = advice.update_warnings(client, has_model, is_unchanged)
            self.runner.context.warnings.update(warnings)

    def _keep_logs(self, node: Node, latest: dict[str, float]) -> None:
        """Set `node.logs`, which is written to the client store at the end of the round."""
        has_single_exchange = self.step._position.exchanges <= 1
        if has_single_exchange:
            node.logs = latest
            return
        # With several exchanges, the hook may log "a" in the first and "b" in the second. The node
        # must then keep both, so the latest values are added to the earlier ones.
        earlier = node.logs
        if not earlier:
            # The node has logged nothing in this round yet. Its values from earlier rounds are in
            # the store's entry `LOGS`, as bytes from which `decode` restores the dict.
            stored = self.live.store.read(np.array([node.id]), [LOGS])
            earlier = self.runner.codec.decode(stored[LOGS])
        node.logs = earlier | latest
