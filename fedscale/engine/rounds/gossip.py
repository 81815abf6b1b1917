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

from fedscale.algorithms.runtime.entries import UPLOADS
from fedscale.core.steps.step import Step
from fedscale.engine import blocks, scheduling
from fedscale.engine.algorithm.selection import selected_step
from fedscale.engine.errors import error_context
from fedscale.engine.gathering import gather
from fedscale.engine.rounds.exchange import Exchange, mixes_by_row, only_averages
from fedscale.engine.rounds.stages import Future, Stages
from fedscale.engine.rows import StageReport
from fedscale.store.checkpoints.state import Block, Rows, as_rows
from fedscale.updates.transform import transforms

if TYPE_CHECKING:
    from fedscale.engine.rounds.local_result import LocalResult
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

        The orchestrator passes the result to the inherited method `finish`. That method expects a
        list, and stores its first item on every worker as the model that all clients share. That
        item is {}, unless the run ends here with a common final model.
        """
        final_model = self._start_final_model()
        # Each worker handles one group of receivers at a time, so it holds only the models that
        # this group needs. `workers.layout` has the range of client IDs that each worker stores.
        group_size = self._group_size()
        groups_by_worker = [scheduling.chunks(owned, group_size) for owned in self.workers.layout]
        for groups in zip_longest(*groups_by_worker):
            self._mix_groups(groups)
        return [final_model]

    def _start_final_model(self) -> Future:
        """Return the future of a common final model if this step builds one, and otherwise {}."""
        workers = self.workers
        step = self.step
        run = workers.run
        # A component may build a final model from all clients' trained models, for example by
        # distillation. It does so after the last exchange of messages in the last round.
        builds_final_model = run.serves
        is_end_of_run = step.round == run.total_steps and step._position.is_last
        if builds_final_model and is_end_of_run:
            # The strings name methods of `ClientWorker`. Every worker's `snapshot` returns its
            # trained models, which worker 0 combines.
            snapshots = workers.call_all("snapshot")
            model, report = workers.pool.call(0, "_finalize_measured", *snapshots, returns=2)
            self.reports.append(report)
            return model
        return {}

    def _group_size(self) -> int:
        """Return the most receivers that a worker aggregates at a time."""
        workers = self.workers
        everyone = range(workers.run.data.clients)
        if workers.dense:  # This flag means that a custom component needs all clients at once.
            return len(everyone)
        # `workers.chunk` is the number of clients that a worker trains at a time. If the graph
        # allows it, a group is made so small that it has at most twice that many senders.
        return scheduling.receivers_at_once(self.step.mixing, everyone, workers.chunk)

    def _mix_groups(self, groups: tuple[range | None, ...]) -> None:
        """Start `send` and `mix` for one group of receivers on each worker.

        `groups` has each worker's receivers, or None for a worker that has no group left.
        """
        workers = self.workers
        everyone = range(workers.run.data.clients)
        # A worker runs its calls in order. All `send` calls are queued before any `mix` call, so
        # that no worker has to wait for a message while its sender is busy mixing.
        mix_calls = []
        for worker_index, receivers in enumerate(groups):
            if receivers is not None:
                # A neighbourhood consists of the receivers and all clients that send to them.
                senders = self.step.mixing.neighbourhood(everyone if workers.dense else receivers)
                # `fetch` starts `send(worker, ids)` on each other worker that stores some of the
                # senders, with the IDs of those senders. It returns the futures of these calls.
                messages = workers.fetch(send, senders, recipient=worker_index)
                mix_calls.append((worker_index, receivers, senders, messages))
        for worker_index, receivers, senders, messages in mix_calls:
            self.reports.append(workers.pool.call(worker_index, mix, receivers, senders, *messages))


def _avoids_copies(worker: ClientWorker, step: Step) -> bool:
    """Return whether no stage edits a stored model in place, so that views can replace copies."""
    # In the order "combine", `train_all` overwrites the stored models that it has just read.
    # `only_averages` is false if a transform or a custom component participates in aggregation.
    return step.order == "adapt" and only_averages(worker.context)


def train_all(worker: ClientWorker, step: Step, clients: np.ndarray) -> StageReport:
    """Train a worker's active clients, and store what all its clients will send in its outbox."""
    state = worker.state
    trainer = worker.trainer(step, stores_results=True)
    worker.step = step  # `mix` reads the step from here.
    worker.outbox = state.new_outbox()
    uses_views = _avoids_copies(worker, step)

    def store(ids: np.ndarray, block: Block, result: LocalResult) -> None:
        """Write the messages of the group of clients `ids` to the outbox.

        `block` has the group's state from before training, as named arrays with one row per client.
        `result.changed` has the tensors that training changed or added, and `result.sent` has the
        names of the tensors that the clients send.
        """
        changed = blocks.storable(result.changed)
        # `send` looks up in `worker.sent` which of the outbox's entries form a message.
        worker.sent = _message_sources(worker, step, tensor_names=result.sent)
        if step.order == "combine":
            _store_for_combine(worker, ids, block, changed)
            return

        # In the order "adapt", the outbox gets the trained models.
        uncopied_names = _newly_allocated(changed, block) if uses_views else []
        block |= changed
        if step.train:  # It is False in a round that only aggregates.
            block[blocks.LOSS] = result.loss
        # `as_rows` pairs each array with the client IDs. `write` copies the arrays, except for
        # those named in its second argument, whose memory it may take over.
        worker.outbox.write(as_rows(block, ids), uncopied_names)

    # The trainer divides the clients into groups that fit in memory, given the size of one client's
    # state (`row_bytes`). For each group, it calls `read`, trains the clients and calls `store`.
    read = partial(state.load, copy=not uses_views)
    trainer.train(clients, state.row_bytes, read, store)
    return trainer.report


def _message_sources(worker: ClientWorker, step: Step, tensor_names: list[str]) -> dict[str, str]:
    """Map each name in a client's message to the outbox entry that holds its value.

    A message has the tensors `tensor_names` and the training loss. Each value is normally in the
    entry of the same name, so the result has items such as "fc.weight": "fc.weight".
    """
    run = worker.context.run
    sources = {name: name for name in [*tensor_names, blocks.LOSS]}
    # A transform, which is a privacy, compression or attack component, may substitute another
    # entry. For example, compression sends the neighbours' estimate of each parameter, and so its
    # `_stand_ins` returns {"fc.weight": "kept.compression.estimate.fc.weight", …}.
    for transform in transforms(run):
        sources |= transform._stand_ins(run, step, tensor_names)
    return sources


def _store_for_combine(worker: ClientWorker, ids: np.ndarray, block: Block, changed: Block) -> None:
    """Store the trained models in `worker.state`, and those from before training in the outbox.

    `block` has the entries from before training, and `changed` has their new values.
    """
    worker.state.write(as_rows(changed, ids))
    # The rest of a message must be up to date, although its model is from before training. This
    # concerns the entries that a transform has substituted, such as compression's estimates, and
    # what an algorithm uploads besides its model, whose names start with `UPLOADS`.
    substituted = {entry for name, entry in worker.sent.items() if entry != name}
    uploads = {entry for name, entry in worker.sent.items() if name.startswith(UPLOADS)}
    up_to_date = substituted | uploads
    block |= {entry: value for entry, value in changed.items() if entry in up_to_date}
    worker.outbox.write(as_rows(block, ids))


def _newly_allocated(changed: Block, before: Block) -> list[str]:
    """Return the names of the trainable parameters for which training has allocated new memory.

    Nothing else uses these arrays, so a store can keep them without a copy. In contrast, a
    parameter that shares memory with its value in `before` may be a view of `worker.state`.
    """
    return [
        name
        for name, value in blocks.trained(changed).items()
        if isinstance(value, np.ndarray)
        and isinstance(before.get(name), np.ndarray)
        and not np.may_share_memory(value, before[name])
    ]


def send(worker: ClientWorker, ids: np.ndarray) -> Rows:
    """Return the arrays that a worker's clients among `ids` send to another worker's clients."""
    return blocks.array_rows(_messages(worker, ids, copy=True))


def _messages(worker: ClientWorker, ids: np.ndarray, copy: bool) -> Rows:
    """Map the name of each tensor that clients send to (client IDs, one row per ID)."""
    rows = worker.outbox.stored_rows(ids, worker.sent.values(), copy)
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
        before, after = _own_models(worker, ids, copy=not uses_views)
        after.pop(blocks.LOSS, None)  # The training loss is part of the message, not of the state.

        read_ids = _senders_to_read(worker, senders, others, uses_views)
        # `gather` joins the messages from all workers into one array per tensor, with one row per
        # sender. Its first argument is for default values, of which there are none here.
        received = gather({}, read_ids, [_messages(worker, read_ids, copy=not uses_views), *others])
        exchange = Exchange(receivers, read_ids, before, after, received)
        merged = worker.aggregate(step, exchange, report, stores_results=True)

        # The aggregated entries (`merged`) replace the receivers' own, and all other entries keep
        # their values from after training. As in `train_all`, the store may keep new parameter
        # arrays instead of copying them.
        uncopied_names = blocks.trained(merged) if uses_views else ()
        worker.state.write(as_rows(after | merged, ids), uncopied_names)
    return report


def _own_models(worker: ClientWorker, ids: np.ndarray, copy: bool) -> tuple[Block, Block]:
    """Return the models of the worker's clients `ids` from before and after local training."""
    stored = worker.state.load(ids, copy=copy)
    in_outbox = worker.outbox.load(ids, copy=copy)
    if worker.step.order == "combine":  # The clients send their models from before training.
        return in_outbox, stored
    return stored, in_outbox  # The clients send their trained models.


def _senders_to_read(
    worker: ClientWorker, senders: np.ndarray, remote_messages: tuple[Rows, ...], uses_views: bool
) -> np.ndarray:
    """Return the IDs whose messages `mix` reads: `senders`, or all clients of the worker.

    Selecting some rows of the outbox copies them, whereas reading all rows gives a view. Reading
    too many messages does not change the result, because the extra ones have the mixing weight 0.
    """
    all_senders_are_local = not remote_messages
    if uses_views and all_senders_are_local and _can_read_whole_outbox(worker, worker.step):
        return worker.context.ids
    return senders


def _can_read_whole_outbox(worker: ClientWorker, step: Step) -> bool:
    """Return whether additional senders with the weight 0 cost aggregation almost no time."""
    # A matrix product would spend time on every sender. Two other ways of aggregating read only a
    # receiver's actual neighbours: an algorithm's own `aggregate` hook, and adding the neighbours'
    # rows one by one (`mixes_by_row`).
    if worker.device != "cpu":  # A GPU always uses a product.
        return False
    has_custom_aggregate = worker.algorithm is not None and worker.algorithm.has_custom_aggregate
    skips_zero_weights = has_custom_aggregate or mixes_by_row(step)
    return skips_zero_weights and len(worker.context.clients) <= MAX_VIEWED_CLIENTS
