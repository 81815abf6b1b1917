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
        """The worker's nodes, with their weights, messages and state on the device."""
        self.runner = live.runner
        """The object that holds the run's settings and model, and calls the algorithm's hooks."""
        self.step = step
        self.report = StageReport()
        """The losses, logged values, traffic and time of this exchange, which `run` returns."""
        node_ids = live.store.clients  # The store holds this worker's nodes between rounds.
        self.seeds = dict(zip(node_ids, live.seeds("client_update", step), strict=True))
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

        # 1. Build the state dict that the hook receives as `message["model"]`.
        weights = node.weights.views  # These tensors are views of the node's flat vector.
        # A hook that is known to leave its message unchanged, as the default hook does, can be
        # given these views. Any other hook gets a copy, which protects the node's weights.
        leaves_message_unchanged = runner.ignores_message["client_update"]
        if not leaves_message_unchanged:
            # `scratch(0)` is the first of the worker's model-sized buffers, which all calls reuse.
            # `hand_out` copies the weights into it, and returns them as a state dict.
            weights = live.scratch(0).hand_out(node.weights, live.layout.names)
        # The nodes do not store frozen weights, so `with_frozen` adds them if the model has any.
        model = runner.models.with_frozen(weights) if runner.models.frozen else dict(weights)

        # 2. Prepare the client. `Client` refuses assignments, so they go through `vars`.
        vars(client).update(
            # `client.model` reuses the node's module instead of building a new one.
            _module=node.module,
            # A subclass may replace tensors in the message before it calls the default hook. That
            # hook finds the replacements by comparing the message with this copy of the dict.
            _delivered=dict(model),
        )
        # The client's optimizers continue from their last state, which is called their moments.
        vars(client)["_moments"] = node.kept[OPTIMIZERS].value()
        # `_activity` records what the call does, such as its losses. `watches` is true for one call
        # per round, and only that call gets the expensive checks for mistakes.
        client._activity.is_watched = runner.outcomes.watches(self.step.round)

        # 3. Call `client_update(client, message)` with the node's seed. `call_among_many` leaves
        # the final checks and the reading of the loss to `run`, which does them once for all nodes.
        message = {"model": model}
        update = runner.hooks.call_among_many("client_update", client, self.seeds[node.id], message)

        # 4. Keep the results. `check_update` separates the update's model from its other items. Its
        # argument `like` would list the tensors that change in size, but a live node has none.
        checked = check_update(runner, client, update, like={})
        self._write_message(node, checked)
        # The node keeps `client.state` and the optimizers' moments for its next call. `keep_state`
        # also returns whether the hook has used that state and left something in it.
        has_state = live.keep_state("client_update", client)
        live.keep_moments("client_update", client, node.kept[OPTIMIZERS])
        has_new_structure = self._count_bytes(node, checked, receivers)

        # 5. Look for mistakes. To save time, a call is checked in only two cases:
        # - Its message has other tensors, sizes or receivers than the node's last message.
        # - The nodes mix after every mini-batch, so that the hook is called once per mini-batch,
        #   and this is the round's second one. It is the first that can reveal an optimizer that
        #   loses its momentum between calls.
        is_second_batch = self.step._position.batch == 2
        if has_new_structure or is_second_batch:
            other_items = [value for key, value in update.items() if key != "model"]
            other_values = [other_items, client.state if has_state else None]
            self._look_for_mistakes(node, client, checked, other_values)

    def _write_message(self, node: Node, update: CheckedUpdate) -> None:
        """Copy an update into the node's message, whose model is the node's row of the outbox."""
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
        # If a node chooses its own receivers, the graph's mixing rate `rho` does not describe the
        # round. The results omit that rate if `report.links` has any (sender, receiver, bytes)
        # entry, so an entry of 0 bytes from the node to itself is added for this purpose.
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
        # A client that sends back exactly the weights that it received has probably forgotten to
        # train them. Comparing the weights is expensive, so only the watched call does it.
        # `defers_step` excuses a client that may take its gradient step in a later call. One sign
        # of that is an array among `other_values`, which may be a gradient; `has_values` finds it.
        is_unchanged = (
            client._activity.is_watched
            and has_model
            and not runner.defers_step(client, has_values(other_values))
            and node.message.model.vector.equal(node.weights.vector)
        )
        self.unchecked.append((client, has_model, is_unchanged))

        # Warn if the loss has used parameters outside the model that nothing trains. The argument
        # `message` is for the result of a custom `broadcast` hook, which live nodes do not get.
        runner.context.warnings.update(untrained_module_warnings(client, message=None))
        # `record_update` notes whether the client has trained parameters that it neither sent nor
        # kept. If so, the run ends with a warning that this training was discarded.
        sends_whole_model = len(sent_names) == len(self.live.layout.names)
        runner.outcomes.record_update(
            client,
            received=node.weights.views,
            sent=update.model,
            others=other_values,
            is_kept=sends_whole_model,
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
            report.effort.add(activity.effort)  # the samples and weights of its backward passes
            # These are the additional bytes that the hook has declared with `count_bytes`.
            report.bytes_sent += activity.sent
            report.bytes_downloaded += activity.received
        report.losses.append(losses)

        # `check_finite` raises an error if a node has diverged. It checks the losses of the nodes
        # that are not idle, and the matrix `outbox`, whose rows `_write_message` has filled.
        check_finite(self.runner.run, self.step, ids, losses, is_idle, {"models": self.live.outbox})
        for client, has_model, is_unchanged in self.unchecked:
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
            earlier = self.runner.hooks.decode(stored[LOGS])
        node.logs = earlier | latest
