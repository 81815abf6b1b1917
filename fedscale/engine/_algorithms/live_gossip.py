"""The stages of a gossip round whose nodes stay alive between its exchanges.

A node is a client in a gossip network. A round may consist of many exchanges of messages, such as
one per mini-batch. Live nodes keep their tensors on the device throughout the round, instead of
returning them to the worker's client store after each exchange. This works only if nothing but an
`Algorithm` and a weighted mean acts on the messages; other runs use `GossipStages`.

This code runs in the orchestrator, the process that directs the workers. For each exchange, it
calls `select`, `train`, `aggregate` and `finish`, with the plan of that exchange in `self.step`.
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
        round_has_several_exchanges = step._position.is_split
        if run.algorithm is None or not step.train or not round_has_several_exchanges:
            return False
        mixes_untrained_models = step.order != "adapt"  # "adapt" trains first and then averages.
        scales_updates = step.update_scales is not None  # as in push-sum
        computes_feature_statistics = step.describe
        if mixes_untrained_models or scales_updates or computes_feature_statistics:
            return False
        if has_server(run, step):  # Even a gossip protocol can have some rounds with a server.
            return False
        # The remaining conditions do not depend on the step. They are checked only once, and
        # `has_live_nodes` is None until then.
        if workers.has_live_nodes is None:
            workers.has_live_nodes = _is_plain_gossip(workers) and _prepare_nodes(workers)
        return workers.has_live_nodes

    def select(self) -> list[np.ndarray]:
        """Load the nodes before the round's first exchange, and let them choose neighbours."""
        if self.step.wave == 0:  # `wave` is the index of the exchange in its round.
            # `call_all` starts the named `ClientWorker` method on every worker and returns futures.
            # The orchestrator later reads the metrics and errors of all futures in `reports`.
            self.reports += self.workers.call_all("load_nodes")
        # An algorithm's `select` hook may drop neighbours, which changes the step's mixing weights.
        self.step = selected_step(self.workers, self.step, self.reports)
        return []  # `train` needs no cohort, because each worker knows its nodes.

    def train(self, cohort: list[np.ndarray], messages: list[Future]) -> None:
        """Train the nodes; each worker keeps their messages until the neighbours fetch them."""
        self.reports += self.workers.call_all("train_nodes", self.step)

    def aggregate(self, updates: None) -> list[Future]:
        """Pass the messages that cross between workers, and then aggregate on all workers."""
        workers = self.workers
        # A parcel has the messages that one worker sends to another. `parcels_by_worker[i]` lists
        # the parcels that worker i receives.
        parcels_by_worker: list[list[Future]]
        if len(workers.layout) > 1:  # `layout` has the range of node IDs that each worker stores.
            # `neighbourhood` returns the nodes whose messages the receivers need. `fetch` calls
            # `send_messages` on each worker that stores some of them, except for the recipient.
            parcels_by_worker = [
                workers.fetch(
                    "send_messages", self.step.mixing.neighbourhood(receivers), recipient=index
                )
                for index, receivers in enumerate(workers.layout)
            ]
        else:
            parcels_by_worker = [[]]  # The only worker already has all messages.
        for index, parcels in enumerate(parcels_by_worker):
            self.reports.append(workers.pool.call(index, "mix_nodes", self.step, *parcels))
        # `finish` receives this list. Its entry holds the tensors that all nodes adopt, such as a
        # server's global model, and live nodes have none.
        return [{}]

    def finish(self, results: list[Future]) -> None:
        """After the last exchange, write the nodes to the client store and end the round."""
        if self.step._position.is_last:
            self.reports += self.workers.call_all("save_nodes")
            super().finish(results)


def _is_plain_gossip(workers: Workers) -> bool:
    """Return whether nothing but the algorithm reads, changes, withholds or times the messages."""
    run = workers.run
    assert run.algorithm is not None
    if type(run.merge) is not Mean:  # `run.merge` is the aggregation rule.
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
    # With these hooks, any of the run's components (`parts`) can withhold tensors from a message or
    # change its counted size.
    message_hooks = ("not_sent", "message_bytes")
    return not any(has_custom_hook(part, hook) for part in run.parts for hook in message_hooks)


def _prepare_nodes(workers: Workers) -> bool:
    """Create the live nodes, and return whether every worker can keep them."""
    answers = [workers.pool.get(answer) for answer in workers.call_all("prepare_nodes")]
    return all(answers)
