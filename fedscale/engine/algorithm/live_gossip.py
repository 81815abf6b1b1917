"""The stages of a gossip round whose nodes stay alive between its exchanges.

A node is a client in a gossip network. In an exchange, the nodes train, send messages to their
neighbours and aggregate. A round may consist of many exchanges, such as one per mini-batch.

The base class `GossipStages` writes the nodes' tensors to the worker's client store after every
exchange. Live nodes instead keep their tensors on the device until the round ends, which is faster.

This code runs in the orchestrator, the process that directs the workers. For each exchange, the
orchestrator asks `suits` whether live nodes can be used. If so, it calls `select`, `train`,
`aggregate` and `finish` in this order.
"""

from __future__ import annotations

import numpy as np

from fedscale.algorithms.runtime.features import has_local_update
from fedscale.config import RunConfig
from fedscale.core.part import has_custom_hook, overrides_hook
from fedscale.core.steps.step import Step
from fedscale.engine.algorithm.selection import selected_step
from fedscale.engine.rounds.gossip import GossipStages
from fedscale.engine.rounds.stages import Future, Workers
from fedscale.merge.mean import Mean
from fedscale.updates.transform import has_server, transforms


class LiveGossipStages(GossipStages):
    """The stages of one exchange among nodes that keep their tensors on the workers' devices.

    `self.step` is the plan of the exchange, which includes its mixing weights. The stages start
    calls on the workers without waiting for them, and add the calls' futures to `self.reports`. The
    orchestrator later reads the metrics and errors from that list.
    """

    @staticmethod
    def suits(workers: Workers, step: Step) -> bool:
        """Return whether live nodes can run the exchange `step`, and create them on first use."""
        run = workers.run
        round_has_several_exchanges = step._position.is_split
        if run.algorithm is None or not step.train or not round_has_several_exchanges:
            return False
        # In the order "adapt", nodes train and then average the trained models. Live nodes do not
        # support the other order, in which the models from before training are averaged.
        if step.order != "adapt":
            return False
        if step.update_scales is not None:  # Each node's update is rescaled, as in push-sum.
            return False
        if step.describe:  # The nodes compute feature statistics for a closed-form classifier.
            return False
        if has_server(run, step):  # Even a gossip protocol can have some rounds with a server.
            return False

        # The remaining conditions are the same for all exchanges, so `has_live_nodes` caches their
        # result. Whether the model allows live nodes is found out by trying to create them.
        if workers.has_live_nodes is None:
            # With `dense`, a custom component needs all of a worker's nodes in one call.
            is_possible = is_plain_gossip(run) and not workers.dense
            workers.has_live_nodes = is_possible and _prepare_nodes(workers)
        return workers.has_live_nodes

    def select(self) -> list[np.ndarray]:
        """Load the nodes before the round's first exchange, and let them choose neighbours."""
        exchange_index = self.step.wave  # The exchanges of each round are numbered from 0.
        if exchange_index == 0:
            # `call_all` starts the named `ClientWorker` method on every worker and returns futures.
            self.reports += self.workers.call_all("load_nodes")
        # An algorithm's `select` hook may drop neighbours, which changes the mixing weights.
        self.step = selected_step(self.workers, self.step, self.reports)
        # The base class returns each worker's client IDs, which `train` receives as `cohort`. They
        # are not needed here, because each worker knows its live nodes.
        return []

    def train(self, cohort: list[np.ndarray], messages: list[Future]) -> None:
        """Train the nodes; each worker keeps their messages until the neighbours fetch them.

        The arguments belong to the base class's interface and are not used.
        """
        self.reports += self.workers.call_all("train_nodes", self.step)

    def aggregate(self, updates: None) -> list[Future]:
        """Pass the messages that cross between workers, and then aggregate on all workers.

        `updates` is the result of `train`, which is None because the updates stay on the workers.
        """
        workers = self.workers
        # A parcel holds all the messages that one worker sends to another. For example, if worker 0
        # stores nodes 0–2 of a ring and worker 1 stores nodes 3–5, then worker 0 receives one
        # parcel, with the messages of nodes 3 and 5.
        incoming_parcels: list[list[Future]] = []  # Item i lists what worker i receives.
        if len(workers.layout) > 1:  # `layout` has the range of node IDs that each worker stores.
            for index, own_nodes in enumerate(workers.layout):
                # The neighbourhood consists of the worker's own nodes and all that send to them.
                senders = self.step.mixing.neighbourhood(own_nodes)
                # `fetch` calls `send_messages` on every other worker that stores some of the
                # senders, and returns one future per call.
                incoming_parcels.append(workers.fetch("send_messages", senders, recipient=index))
        else:
            incoming_parcels = [[]]  # The only worker already has all messages.

        for index, parcels in enumerate(incoming_parcels):
            # `pool.call` starts the method `mix_nodes` on the worker with this index.
            self.reports.append(workers.pool.call(index, "mix_nodes", self.step, *parcels))
        # `finish` expects a list whose first item is the new global model, as a dict of tensors or
        # as a future of one. Live nodes have no global model, so the dict is empty.
        return [{}]

    def finish(self, results: list[Future]) -> None:
        """After the last exchange, write the nodes to the client store and end the round."""
        if self.step._position.is_last:
            self.reports += self.workers.call_all("save_nodes")
            super().finish(results)


def is_plain_gossip(run: RunConfig) -> bool:
    """Return whether nothing but the algorithm reads, changes, withholds or times the messages."""
    assert run.algorithm is not None
    if type(run.merge) is not Mean:  # `run.merge` is the aggregation rule.
        return False
    if transforms(run):  # A privacy, compression or attack component changes the messages.
        return False
    if has_local_update(run):  # Only the stored nodes have a correction, such as SCAFFOLD's.
        return False
    if run.server:  # The run has a server optimizer.
        return False
    if run.devices:  # The run simulates how long the nodes compute and communicate.
        return False
    if run.serves:  # A component builds a final model from all nodes' models, as in distillation.
        return False
    if overrides_hook(run.algorithm, "broadcast"):  # The algorithm has its own `broadcast` method.
        return False
    # With these hooks, any of the run's components (`parts`) can withhold tensors from a message or
    # change its counted size. `has_custom_hook` is true only for a hook in the user's code.
    message_hooks = ("not_sent", "message_bytes")
    return not any(has_custom_hook(part, hook) for part in run.parts for hook in message_hooks)


def _prepare_nodes(workers: Workers) -> bool:
    """Create the live nodes, and return whether every worker can keep them."""
    answers = [workers.pool.get(answer) for answer in workers.call_all("prepare_nodes")]
    return all(answers)
