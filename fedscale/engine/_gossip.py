"""A round without a server, in which every client aggregates its own neighbourhood's models.

`GossipStages` runs in the orchestrator, and the functions below it run on the workers.

Each worker stores a range of clients (`workers.layout`) in `worker.state`. Training writes to a
second store, `worker.outbox`, from which the neighbours fetch their messages. A `Block` maps names
to arrays with one row per client, and `Rows` also pairs each array with its client IDs.

`step` is the round's plan. In its usual order, "adapt", clients train and then average the trained
models. In the order "combine", they average the models from before training, and then add their own
local update. Between `train_all` and `mix`, the stores therefore hold:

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
"""Up to this many clients, receivers read the whole outbox instead of copies of their senders."""


class GossipStages(Stages[None]):
    """The stages of a round in which each client computes its own aggregate."""

    def select(self) -> list[np.ndarray]:
        """Return all clients; those that the round does not sample only keep their models."""
        self.step = selected_step(self.workers, self.step, self.reports)
        return self.workers.by_owner(np.arange(self.step.cohort.size))

    def train(self, cohort: list[np.ndarray], messages: list[Future]) -> None:
        """Train the clients; each worker keeps their updates until the neighbours fetch them."""
        for index, ids in enumerate(cohort):
            self.reports.append(self.workers.pool.call(index, train_all, self.step, ids))

    def aggregate(self, updates: None) -> list[Future]:
        """Aggregate one group of receivers per worker at a time, which bounds the models held."""
        workers = self.workers
        step = self.step
        run = workers.run
        final_model = {}
        # After the run's last exchange of messages, some methods (`serves`) build one final model
        # from all clients' trained models.
        if run.serves and step.round == run.total_steps and step._position.is_last:
            final_model = workers.pool.call(0, "finalize", *workers.call_all("snapshot"))

        everyone = range(run.data.clients)
        if workers.dense:  # Custom components need all clients at once.
            group_size = len(everyone)
        else:
            group_size = scheduling.receivers_at_once(step.mixing, everyone, workers.chunk)
        groups_by_worker = [scheduling.chunks(owned, group_size) for owned in workers.layout]
        for groups in zip_longest(*groups_by_worker):  # A worker without further groups has None.
            # A worker runs its calls in order, so all must send before any of them starts to mix.
            calls = []
            for index, receivers in enumerate(groups):
                if receivers is not None:
                    senders = step.mixing.neighbourhood(everyone if workers.dense else receivers)
                    # This calls `send` on the other workers that store some of the senders.
                    messages = workers.fetch(send, senders, recipient=index)
                    calls.append((index, receivers, senders, messages))
            for index, receivers, senders, messages in calls:
                self.reports.append(workers.pool.call(index, mix, receivers, senders, *messages))
        return [final_model]


def train_all(worker: ClientWorker, step: Step, clients: np.ndarray) -> StageReport:
    """Train a worker's active clients, and store what all its clients will send in its outbox."""
    run = worker.context.run
    state = worker.state
    trainer = worker.trainer(step)
    worker.step = step
    worker.outbox = ClientStore(state.clients)
    avoids_copies = _avoids_copies(worker, step)

    def store(ids: np.ndarray, block: Block, result: LocalResult) -> None:
        """Write a group's messages to the outbox, given its tensors from before training."""
        changed = blocks.arrays(result.changed)
        # The outbox can take over the parameter arrays that training allocated, without a copy.
        new_arrays = []
        if avoids_copies:
            new_arrays = [
                name
                for name, value in blocks.trained(changed).items()
                if name in block and not np.may_share_memory(value, block[name])
            ]

        # `worker.sent` maps each name in a message to the outbox entry that supplies its value. The
        # two are equal unless a transform substitutes an entry: with compression, for example,
        # neighbours get a client's compressed estimate of a parameter under that parameter's name.
        worker.sent = {name: name for name in [*result.sent, blocks.LOSS]}
        for transform in transforms(run):
            worker.sent |= transform._stand_ins(run, step, result.sent)

        if step.order == "combine":  # Clients send the models that they had before training.
            state.write(as_rows(changed, ids))
            # Substituted entries and an algorithm's other uploads are still sent with new values.
            sent_after_training = {
                source
                for name, source in worker.sent.items()
                if name != source or name.startswith(UPLOADS)
            }
            block |= {name: value for name, value in changed.items() if name in sent_after_training}
        else:  # Clients send their trained models.
            block |= changed
            if step.train:
                block[blocks.LOSS] = result.loss
        worker.outbox.write(as_rows(block, ids), new_arrays)

    # The trainer reads and trains one group of clients at a time, and then calls `store`.
    trainer.train(clients, state.row_bytes, partial(state.read, copy=not avoids_copies), store)
    return trainer.report


def _avoids_copies(worker: ClientWorker, step: Step) -> bool:
    """Return whether no stage edits a stored model in place, so that views can replace copies."""
    return step.order == "adapt" and only_averages(worker.context)


def send(worker: ClientWorker, ids: np.ndarray, copy: bool = True) -> Rows:
    """Return the tensors that a worker's clients among `ids` send to their neighbours."""
    rows = worker.outbox.rows(ids, worker.sent.values(), copy)
    return {name: rows[source] for name, source in worker.sent.items() if source in rows}


def mix(worker: ClientWorker, receivers: range, senders: np.ndarray, *others: Rows) -> StageReport:
    """Aggregate each receiver's model with its neighbours' and store the result.

    `others` holds the models of the senders that belong to other workers.
    """
    step = worker.step
    ids = np.asarray(receivers)
    report = StageReport()
    with error_context(f"round {step.round}, aggregation", ids), report.merging():
        copy = not _avoids_copies(worker, step)
        before = worker.state.read(ids, copy=copy)
        after = worker.outbox.read(ids, copy=copy)
        if step.order == "combine":  # `train_all` has put the older models into the outbox.
            before, after = after, before
        after.pop(blocks.LOSS, None)  # The training loss is part of the message, not of the state.

        # Selecting the senders' rows would copy them, whereas all rows together are a view. So all
        # of the worker's clients count as senders, and the additional ones have the weight 0.
        all_senders_are_local = not others
        if not copy and all_senders_are_local and _can_read_whole_outbox(worker, step):
            senders = worker.context.ids
        # `received` joins the messages from this worker and the others, with one row per sender.
        received = assemble({}, senders, [send(worker, senders, copy), *others])
        exchange = Exchange(receivers, senders, before, after, received)
        merged = worker.aggregate(step, exchange, report)
        new_arrays = () if copy else blocks.trained(merged)  # The store need not copy these.
        worker.state.write(as_rows(after | merged, ids), new_arrays)
    return report


def _can_read_whole_outbox(worker: ClientWorker, step: Step) -> bool:
    """Return whether additional senders with the weight 0 cost aggregation almost no time."""
    has_custom_aggregate = worker.algorithm is not None and worker.algorithm.has_custom_aggregate
    skips_zero_weights = has_custom_aggregate or mixes_by_row(step)
    return skips_zero_weights and len(worker.context.clients) <= MAX_VIEWED_CLIENTS
