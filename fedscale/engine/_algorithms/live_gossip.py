"""The stages of a gossip round whose nodes stay alive between its exchanges.

A round may consist of many exchanges of messages, such as one per mini-batch. Live nodes keep their
tensors on the device throughout, instead of returning to the client store after each exchange.
This works only if nothing but an `Algorithm` and a weighted mean acts on the messages; other runs
use `GossipStages`. For each exchange, the engine calls `select`, `train`, `aggregate` and `finish`.

This code runs in the orchestrator. Strings such as "train_nodes" name methods of the workers,
`workers.layout` has the range of client IDs of each worker, and `step` is the plan of the exchange.
"""

from __future__ import annotations

import numpy as np

from fedscale.engine._algorithms.selection import selected_step
from fedscale.engine._gossip import GossipStages
from fedscale.engine._stages import Future, Workers
from fedscale.merge.mean import Mean
from fedscale.part import has_custom_hook, overrides_hook
from fedscale.steps.step import Step
from fedscale.updates._transform import has_server, transforms


class LiveGossipStages(GossipStages):
    """The stages of one exchange among nodes that keep their tensors on the workers' devices."""

    @staticmethod
    def suits(workers: Workers, step: Step) -> bool:
        """Return whether these stages can run `step`; the first such step creates the nodes."""
        run = workers.run
        has_several_exchanges = step._position.is_split
        if run.algorithm is None or not step.train or not has_several_exchanges:
            return False
        mixes_untrained_models = step.order != "adapt"
        scales_updates = step.update_scales is not None  # as in push-sum
        computes_feature_statistics = step.describe
        if mixes_untrained_models or scales_updates or computes_feature_statistics:
            return False
        if has_server(run, step):
            return False
        # The remaining conditions do not depend on the step, so their result is cached.
        if workers.has_live_nodes is None:
            workers.has_live_nodes = _is_plain_gossip(workers) and _prepare_nodes(workers)
        return workers.has_live_nodes

    def select(self) -> list[np.ndarray]:
        """Load the nodes before the round's first exchange, and let them choose neighbours."""
        if self.step.wave == 0:  # `wave` is the index of the exchange in its round.
            self.reports += self.workers.call_all("load_nodes")
        self.step = selected_step(self.workers, self.step, self.reports)
        return []  # `train` needs no cohort, because each worker knows its nodes.

    def train(self, cohort: list[np.ndarray], messages: list[Future]) -> None:
        """Train the nodes; each worker keeps their messages until the neighbours fetch them."""
        self.reports += self.workers.call_all("train_nodes", self.step)

    def aggregate(self, updates: None) -> list[Future]:
        """Pass the messages that cross between workers, and then aggregate on all workers."""
        workers = self.workers
        # A parcel has the messages that one worker sends to another.
        parcels_by_worker: list[list[Future]]
        if len(workers.layout) > 1:
            parcels_by_worker = [
                workers.fetch("send_messages", self.step.mixing.neighbourhood(receivers), index)
                for index, receivers in enumerate(workers.layout)
            ]
        else:
            parcels_by_worker = [[]]  # The only worker already has all messages.
        for index, parcels in enumerate(parcels_by_worker):
            self.reports.append(workers.pool.call(index, "mix_nodes", self.step, *parcels))
        return [{}]  # The nodes have no shared model for `finish` to store.

    def finish(self, results: list[Future]) -> None:
        """Store the nodes after the round's last exchange."""
        if self.step._position.is_last:
            self.reports += self.workers.call_all("save_nodes")
            super().finish(results)


def _is_plain_gossip(workers: Workers) -> bool:
    """Return whether nothing but the algorithm reads, changes, withholds or times the messages."""
    run = workers.run
    assert run.algorithm is not None
    if type(run.merge) is not Mean:
        return False
    if (
        transforms(run)  # privacy, compression or an attack
        or run.server  # a server optimizer
        or run.devices  # simulated time
        or run.serves  # a final training step on the server
        or workers.dense  # custom components that need all clients at once
    ):
        return False
    if overrides_hook(run.algorithm, "broadcast"):
        return False
    message_hooks = ("not_sent", "message_bytes")  # Any component (`part`) may define these.
    return not any(has_custom_hook(part, hook) for part in run.parts for hook in message_hooks)


def _prepare_nodes(workers: Workers) -> bool:
    """Create the live nodes, and return whether every worker can keep them."""
    answers = [workers.pool.get(answer) for answer in workers.call_all("prepare_nodes")]
    return all(answers)
