"""A round without a server, in which every client aggregates its own neighbourhood's models.

`GossipStages` runs in the orchestrator, the process that directs the run. It starts the functions
below it on the workers, each of which stores the models of a range of clients in `worker.state`:

1. `train_all` trains a worker's clients, and puts their messages into a second store,
   `worker.outbox`.
2. `send` reads from that outbox the messages that a group of receivers needs.
3. `mix` aggregates the messages, and writes the receivers' new models to `worker.state`.

The round's plan, `step`, prescribes one of two orders. In the usual order, "adapt", clients train
and then average the trained models. In the order "combine", they average the models from before
training, and then add their own local update. Between `train_all` and `mix`, the stores hold:

    order      worker.state             worker.outbox
    adapt      models before training   trained models
    combine    trained models           models before training
"""

from __future__ import annotations

from functools import partial
from itertools import zip_longest
from typing import TYPE_CHECKING

import numpy as np

from fedscale.algorithms._runtime.entries import UPLOADS
from fedscale.engine import blocks, scheduling
from fedscale.engine._algorithms.selection import selected_step
from fedscale.engine._exchange import Exchange, mixes_by_row, only_averages
from fedscale.engine._stages import Future, Stages
from fedscale.engine.errors import error_context
from fedscale.engine.rows import StageReport
from fedscale.records.state import Block, ClientStore, Rows, as_rows, assemble
from fedscale.steps.step import Step
from fedscale.updates._transform import transforms

if TYPE_CHECKING:
    from fedscale.engine.training import LocalResult
    from fedscale.engine.worker import ClientWorker

MAX_VIEWED_CLIENTS = 1024
"""The most clients that a worker may have for `mix` to use a view of its whole outbox, instead of
copying the senders' rows."""


class GossipStages(Stages[None]):
    """The stages of a round in which each client computes its own aggregate.

    The orchestrator calls `select`, `train` and `aggregate` in this order. They start calls on the
    workers and add the futures to `self.reports`, from which the orchestrator later reads metrics
    and errors. The arguments `messages` and `updates` are unused. They carry models to and from a
    server in other protocols, whereas in gossip the models stay on the workers.
    """

    def select(self) -> list[np.ndarray]:
        """Return the IDs of each worker's clients, including those that the round does not sample.

        Those clients do not train, but `train_all` still has to put their models into the outbox.
        """
        # An algorithm's `select` hook may drop neighbours, which changes the step's mixing weights.
        self.step = selected_step(self.workers, self.step, self.reports)
        return self.workers.by_owner(np.arange(self.step.cohort.size))

    def train(self, cohort: list[np.ndarray], messages: list[Future]) -> None:
        """Train the clients; each worker keeps their updates until the neighbours fetch them."""
        for index, ids in enumerate(cohort):
            # This starts `train_all(worker, step, ids)` on worker `index` and returns a future.
            self.reports.append(self.workers.pool.call(index, train_all, self.step, ids))

    def aggregate(self, updates: None) -> list[Future]:
        """Aggregate every client's neighbourhood, and return the tensors that all clients adopt.

        Each worker handles one group of receivers at a time, so it holds only the models that this
        group needs.

        The result is a list of one item, which the inherited method `finish` stores on every
        worker. It is the future of a common final model if the run ends with one, and otherwise {}.
        """
        workers = self.workers
        step = self.step
        run = workers.run
        final_model = {}
        # `run.serves` means that a component builds a final model from all clients' trained models,
        # for example by distillation. It does so at the very end of the run. A round may exchange
        # messages several times, and `_position.is_last` marks the last exchange of a round.
        if run.serves and step.round == run.total_steps and step._position.is_last:
            # Every worker's `snapshot` returns its trained models, and worker 0 combines them.
            final_model = workers.pool.call(0, "finalize", *workers.call_all("snapshot"))

        everyone = range(run.data.clients)
        if workers.dense:  # Custom components need all clients at once.
            group_size = len(everyone)
        else:
            # A worker trains `workers.chunk` clients at a time. If the graph allows it, the groups
            # are made so small that the senders of one group fill at most two such chunks.
            group_size = scheduling.receivers_at_once(step.mixing, everyone, workers.chunk)
        # `workers.layout` has the range of client IDs that each worker stores.
        groups_by_worker = [scheduling.chunks(owned, group_size) for owned in workers.layout]
        # Each pass takes the next group of every worker, or None from a worker that has none left.
        for groups in zip_longest(*groups_by_worker):
            # A worker runs its calls in order. All `send` calls are queued before any `mix` call,
            # so that no worker has to wait for a message while its sender is busy mixing.
            mix_calls = []
            for index, receivers in enumerate(groups):
                if receivers is not None:
                    # A neighbourhood consists of the receivers and all clients that send to them.
                    senders = step.mixing.neighbourhood(everyone if workers.dense else receivers)
                    # This calls `send` on the other workers that store some of the senders.
                    messages = workers.fetch(send, senders, recipient=index)
                    mix_calls.append((index, receivers, senders, messages))
            for index, receivers, senders, messages in mix_calls:
                self.reports.append(workers.pool.call(index, mix, receivers, senders, *messages))
        return [final_model]


def _avoids_copies(worker: ClientWorker, step: Step) -> bool:
    """Return whether no stage edits a stored model in place, so that views can replace copies."""
    # In the order "combine", `train_all` overwrites the stored models that it has just read.
    # `only_averages` is false if a transform or a custom component takes part in aggregation.
    return step.order == "adapt" and only_averages(worker.context)


def train_all(worker: ClientWorker, step: Step, clients: np.ndarray) -> StageReport:
    """Train a worker's active clients, and store what all its clients will send in its outbox."""
    run = worker.context.run
    state = worker.state
    trainer = worker.trainer(step)
    worker.step = step  # `mix` reads the step from here.
    worker.outbox = ClientStore(state.clients)
    uses_views = _avoids_copies(worker, step)

    def store(ids: np.ndarray, block: Block, result: LocalResult) -> None:
        """Write the messages of the group of clients `ids` to the outbox.

        `block` has the group's state from before training, as named arrays with one row per client.
        `result.changed` has the tensors that training changed or added, and `result.sent` has the
        names of the tensors that the clients send.
        """
        changed = blocks.arrays(result.changed)  # This converts tensors to NumPy arrays.

        # `worker.sent` maps each name in a message to the outbox entry from which `send` takes it.
        # This is normally the entry of the same name, but a transform (a privacy, compression or
        # attack component) may substitute another. For example, compression maps the name of each
        # parameter to the entry that holds the neighbours' estimate of that parameter.
        message_names = [*result.sent, blocks.LOSS]  # A message also has the training loss.
        worker.sent = {name: name for name in message_names}
        for transform in transforms(run):
            worker.sent |= transform._stand_ins(run, step, result.sent)

        if step.order == "combine":
            # The trained models go to `state`. `as_rows` pairs each array with the client IDs.
            state.write(as_rows(changed, ids))
            # The outbox gets the models from before training, and so no training loss. Only two
            # kinds of entries get their new values: those that a transform has substituted, and
            # what an algorithm uploads besides its model (`UPLOADS`).
            entries_with_new_values = {
                entry
                for message_name, entry in worker.sent.items()
                if entry != message_name or message_name.startswith(UPLOADS)
            }
            block |= {
                entry: value for entry, value in changed.items() if entry in entries_with_new_values
            }
            worker.outbox.write(as_rows(block, ids))
            return

        # In the order "adapt", the outbox gets the trained models. It copies their arrays, except
        # for those named in `adoptable_names`, which it may keep. These are the trainable
        # parameters (`blocks.trained`) for which training has allocated new memory.
        adoptable_names = []
        if uses_views:
            adoptable_names = [
                name
                for name, value in blocks.trained(changed).items()
                if name in block and not np.may_share_memory(value, block[name])
            ]
        block |= changed
        if step.train:  # It is False in a round that only aggregates.
            block[blocks.LOSS] = result.loss
        worker.outbox.write(as_rows(block, ids), adoptable_names)

    # The trainer divides the clients into groups that fit in memory, given the size of one client's
    # state (`row_bytes`). For each group, it calls `read`, trains the clients and calls `store`.
    read = partial(state.read, copy=not uses_views)
    trainer.train(clients, state.row_bytes, read, store)
    return trainer.report


def send(worker: ClientWorker, ids: np.ndarray, copy: bool = True) -> Rows:
    """Return the tensors that a worker's clients among `ids` send to their neighbours.

    The result maps each tensor's name to (client IDs, an array with one row per ID).
    """
    rows = worker.outbox.rows(ids, worker.sent.values(), copy)
    return {name: rows[entry] for name, entry in worker.sent.items() if entry in rows}


def mix(worker: ClientWorker, receivers: range, senders: np.ndarray, *others: Rows) -> StageReport:
    """Aggregate each receiver's model with its neighbours' and store the result.

    Args:
        worker: the worker that stores the receivers.
        receivers: the IDs of the clients that aggregate.
        senders: the sorted IDs of the receivers and of all clients that send to them.
        others: the results of `send` from the other workers that store some of the senders.
    """
    step = worker.step
    ids = np.asarray(receivers)
    report = StageReport()
    with error_context(f"round {step.round}, aggregation", ids), report.merging():
        uses_views = _avoids_copies(worker, step)
        # These are the receivers' own models before and after local training.
        before = worker.state.read(ids, copy=not uses_views)
        after = worker.outbox.read(ids, copy=not uses_views)
        if step.order == "combine":  # `train_all` has put the older models into the outbox.
            before, after = after, before
        after.pop(blocks.LOSS, None)  # The training loss is part of the message, not of the state.

        # Selecting some rows of the outbox copies them, whereas reading all rows gives a view.
        # Where possible, all of the worker's clients therefore count as senders. The result stays
        # the same, because the additional senders have the mixing weight 0.
        all_senders_are_local = not others
        if uses_views and all_senders_are_local and _can_read_whole_outbox(worker, step):
            senders = worker.context.ids  # the IDs of all clients of this worker
        # `assemble` joins the messages from all workers into one array per tensor, with one row per
        # sender. Its first argument is for default values, of which there are none here.
        received = assemble({}, senders, [send(worker, senders, copy=not uses_views), *others])
        exchange = Exchange(receivers, senders, before, after, received)
        merged = worker.aggregate(step, exchange, report)

        # The aggregated entries (`merged`) replace the receivers' own, and all other entries keep
        # their values from after training. As in `train_all`, the store may keep new parameter
        # arrays instead of copying them.
        adoptable_names = blocks.trained(merged) if uses_views else ()
        worker.state.write(as_rows(after | merged, ids), adoptable_names)
    return report


def _can_read_whole_outbox(worker: ClientWorker, step: Step) -> bool:
    """Return whether additional senders with the weight 0 cost aggregation almost no time."""
    # A matrix product would spend time on every sender. Two other ways of aggregating read only a
    # receiver's actual neighbours: an algorithm's own `aggregate` hook, and adding the neighbours'
    # rows one by one (`mixes_by_row`).
    has_custom_aggregate = worker.algorithm is not None and worker.algorithm.has_custom_aggregate
    skips_zero_weights = has_custom_aggregate or mixes_by_row(step)
    return skips_zero_weights and len(worker.context.clients) <= MAX_VIEWED_CLIENTS
