"""A round with a server, which receives the sampled clients' updates and computes one model.

The orchestrator, the process that directs the run, calls the `ServerStages` methods `select`,
`broadcast`, `train` and `aggregate` in this order. The last three start the functions
`create_messages`, `train_cohort` and `update_server` on the workers. The inherited method `finish`
then gives every worker the new global model. Every worker can train clients, and worker 0 also does
the server's work.

Each worker stores a copy of the global model, and the private state of a range of clients. To
balance the load, a worker may borrow another worker's clients for a round. It then fetches their
state, trains them, and returns their new state to its owner.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.config import RunConfig
from fedscale.core.part import overrides_hook
from fedscale.core.steps.step import Step
from fedscale.engine import blocks, scheduling
from fedscale.engine.algorithm.selection import selected_step
from fedscale.engine.blocks import Entries
from fedscale.engine.errors import error_context
from fedscale.engine.gathering import gather
from fedscale.engine.problems import precomputes_features
from fedscale.engine.rounds.exchange import Exchange, needs_all_messages
from fedscale.engine.rounds.stages import Future, Stages, Workers
from fedscale.engine.rows import StageReport
from fedscale.merge.mean import Mean
from fedscale.store.checkpoints.state import Block, Rows, as_rows, select
from fedscale.updates.transform import transforms

if TYPE_CHECKING:
    from fedscale.engine.algorithm.runner import Inbox
    from fedscale.engine.rounds.local_result import LocalResult
    from fedscale.engine.worker import ClientWorker

MOVED_CHUNKS = 4
"""Load balancing moves at most this many chunks of clients per worker and round. A chunk is the
group of clients that a worker trains at a time."""


# The type argument is what `train` passes to `aggregate`: (uploads, borrowed clients' new state).
class ServerStages(Stages[tuple[list[Future], list[Future]]]):
    """The stages of a round in which all clients adopt the same aggregate.

    The base class provides three attributes. `workers` starts calls on the worker processes, `step`
    is the round's plan, and `reports` collects each call's losses, traffic and durations. A call
    returns a `Future`, which arrives as its value when it is passed to a later call.
    """

    @staticmethod
    def suits(workers: Workers, step: Step) -> bool:
        """Return whether all clients get the same aggregate, so it can be computed only once.

        `step` is the round's plan, with its sampled clients (`cohort`) and aggregation weights
        (`mixing`). A round that these stages do not suit is run as gossip, client by client.
        """
        if _needs_separate_clients(workers, step):
            return False
        if not _has_aggregate(workers.run, step):
            return False
        if workers.run.regime.server:  # The communication protocol has a real server.
            return True
        # The clients are peers that all have the same weights, as on a complete graph.
        return not _peers_may_differ(workers.run)

    def select(self) -> list[np.ndarray]:
        """Assign the sampled clients to workers so that each gets a similar number of samples."""
        workers = self.workers
        # An `Algorithm` may have a hook that replaces the sampled clients.
        self.step = selected_step(workers, self.step, self.reports)
        # `workers.layout` has the range of client IDs that each worker stores. Starting from this
        # assignment, `balance` moves up to `max_moves` clients to less busy workers. No client
        # moves if the run precomputes features, because only the client's own worker has them.
        max_moves = 0
        if self.step.train and not precomputes_features(workers.run):
            max_moves = MOVED_CHUNKS * workers.chunk * len(workers.layout)
        return scheduling.balance(self.step.cohort.ids, workers.samples, workers.layout, max_moves)

    def broadcast(self, cohort: list[np.ndarray]) -> list[Future]:
        """Return an inbox for each worker, which holds the server's messages to its clients.

        `cohort` has the IDs of the clients that each worker trains. Unless an algorithm's
        `broadcast` hook creates messages, every inbox is None: the clients then need only the
        global model, which every worker already has.
        """
        algorithm = self.workers.run.algorithm
        if algorithm is None or not (self.step.train and overrides_hook(algorithm, "broadcast")):
            return super().broadcast(cohort)
        # This starts `create_messages(worker, step, cohort)` on worker 0, and returns a future for
        # each of its results.
        report, *inboxes = self.workers.pool.call(
            0, create_messages, self.step, cohort, returns=1 + len(cohort)
        )
        self.reports.append(report)
        return inboxes

    def train(
        self, cohort: list[np.ndarray], messages: list[Future]
    ) -> tuple[list[Future], list[Future]]:
        """Start training; return futures of the uploads and of the borrowed clients' new state.

        Worker `index` trains the clients `cohort[index]`, and gets the inbox `messages[index]`.
        """
        workers = self.workers
        # `fetch` calls the method `ClientWorker.read` on each other worker that stores some of the
        # clients `ids`. `borrowed[index]` thus has the state that worker `index` borrows.
        borrowed = [workers.fetch("read", ids, recipient=index) for index, ids in enumerate(cohort)]
        is_empty_round = not len(self.step.cohort.ids)
        uploads = []
        borrowed_states = []
        for index, ids in enumerate(cohort):
            # In an empty round, the first worker provides an empty upload and a report.
            if len(ids) or (is_empty_round and index == 0):
                upload, state, report = workers.pool.call(
                    index,
                    train_cohort,
                    self.step,
                    ids,
                    messages[index],
                    *borrowed[index],
                    returns=3,
                )
                uploads.append(upload)
                borrowed_states.append(state)
                self.reports.append(report)
        return uploads, borrowed_states

    def aggregate(self, updates: tuple[list[Future], list[Future]]) -> list[Future]:
        """Compute the new global model on the first worker."""
        uploads, borrowed_states = updates
        model, report = self.workers.pool.call(0, update_server, self.step, *uploads, returns=2)
        self.reports.append(report)
        # The inherited `finish` passes this list to every worker, which stores the new model and
        # takes back the state of the clients that it has lent.
        return [model, *borrowed_states]


def _needs_separate_clients(workers: Workers, step: Step) -> bool:
    """Return whether a round must treat clients separately, so that one aggregate is not enough."""
    run = workers.run
    needs_all_clients_at_once = workers.dense  # A custom component requires this.
    # `mixing.row` is the vector of aggregation weights that all clients share, if there is one.
    weights_differ_by_client = step.mixing.row is None
    # In any order but "adapt", each client adds its own update after the models are averaged.
    adds_own_update = step.order != "adapt"
    if needs_all_clients_at_once or weights_differ_by_client or adds_own_update:
        return True

    builds_final_model_from_all = step.round == run.total_steps and run.serves
    if builds_final_model_from_all:
        return True
    # A round that collects feature statistics needs those of the unsampled clients too.
    collects_statistics = step.describe
    return bool(collects_statistics and len(step.cohort.ids) < run.data.clients)


def _has_aggregate(run: RunConfig, step: Step) -> bool:
    """Return whether a round has sampled any client, or adds privacy noise even without one."""
    return len(step.cohort.ids) > 0 or run.privacy is not None


def _peers_may_differ(run: RunConfig) -> bool:
    """Return whether peers with equal aggregation weights may still end up with different models.

    This happens if a component acts on each receiver separately.
    """
    has_receive_hook = run.trains and overrides_hook(run.local, "receive")
    transforms_per_receiver = any(transform._per_receiver for transform in transforms(run))
    # Without a server, each peer runs an algorithm's server hooks, such as `aggregate`, itself.
    has_server_hooks = run.algorithm is not None and run.algorithm._has_server_hooks
    # `needs_all_messages` is true if the aggregation is not a plain weighted mean.
    return bool(
        needs_all_messages(run) or has_receive_hook or transforms_per_receiver or has_server_hooks
    )


def create_messages(worker: ClientWorker, step: Step, cohort: list[np.ndarray]) -> tuple[Any, ...]:
    """Call an algorithm's `broadcast` for every client; return a report and each worker's inbox.

    `cohort` has one array for each worker, with the IDs of the clients that it trains.
    """
    from fedscale.engine.algorithm.broadcast import create_inboxes  # This imports torch.

    assert worker.algorithm is not None
    report = StageReport()
    inboxes = create_inboxes(worker.algorithm, step, cohort, worker.state, report)
    # The hook may have changed them. Every inbox carries the same new values in its field `server`,
    # and `share` stores these on this worker.
    worker.state.share(inboxes[0].server)
    return report, *inboxes


@dataclass
class Upload:
    """The data that one worker uploads to the server for the clients that it trained.

    Its tensors stay on the worker's GPU, unless they are sent to another process.

    Attributes:
        sums: the weighted sum of the clients' tensors by name, if they only need averaging.
        rows: each client's training loss, and its tensors if the aggregation needs them separately.
            Each item is a `Rows` dict, which maps a name to (client IDs, one array row per ID).
            For example, {"head.bias": ([3, 7], values)} has the bias of client 7 in `values[1]`.
        device: where the sum is computed.
    """

    sums: Entries = field(default_factory=dict)
    rows: list[Rows] = field(default_factory=list)
    device: str = "cpu"

    def add(self, run: RunConfig, ids: np.ndarray, models: Entries, weights: np.ndarray) -> None:
        """Add the models of clients `ids` to `sums`, or to `rows` if the server needs each one.

        `models` maps names to arrays or tensors with one row per client.
        """
        if needs_all_messages(run):  # The aggregation is not a weighted mean, as with a median.
            self.rows.append(as_rows(models, ids))  # `as_rows` pairs each array with the IDs.
        else:
            tensors = blocks.views(models, self.device, len(ids))  # All become tensors on `device`.
            # Runs of an `Algorithm` class sum in float64 (`exact`), so that their mean does not
            # depend on how the clients are divided among workers.
            Mean._accumulate(self.sums, tensors, weights, exact=run.algorithm is not None)

    def __reduce__(self) -> tuple[Any, ...]:
        """Move the tensors to main memory when Ray sends the upload to another process."""
        return Upload, (blocks.arrays(self.sums), [blocks.array_rows(rows) for rows in self.rows])


def _keeps_results(worker: ClientWorker) -> bool:
    """Return whether a worker is alone on a GPU, so that Ray need not pass on its tensors."""
    return worker.context.device != "cpu" and worker.context.is_alone


def _fits_on_device(worker: ClientWorker, message: Entries, step: Step) -> bool:
    """Return whether a GPU may keep the whole cohort's messages, given those of some clients."""
    client_bytes = sum(rows[:1].nbytes for rows in message.values())
    return worker.context.device_for([], client_bytes * len(step.cohort.ids)) != "cpu"


def train_cohort(
    worker: ClientWorker, step: Step, cohort: np.ndarray, inbox: Inbox | None, *borrowed: Rows
) -> tuple[Upload | None, list[Rows], StageReport]:
    """Train the sampled clients that were assigned to a worker, and sum their models.

    Args:
        worker: the worker.
        step: the plan for this round, including the server's aggregation weights.
        cohort: the sorted IDs of the clients to train, which may belong to other workers.
        inbox: the clients' own messages, if the server sends more than its model.
        borrowed: the per-client state of the clients that belong to other workers.

    Returns:
        The upload to the server unless the worker keeps it, the borrowed clients' new state, and
        training metrics.
    """
    run = worker.context.run
    state = worker.state
    weights = step.mixing.row
    assert weights is not None
    # Like `create_messages`, store the server's model and state as the `broadcast` hook left them.
    state.share(inbox.server if inbox else {})
    trainer = worker.trainer(step, inbox, stores_results=True)
    upload = Upload(device=worker.context.update_device)
    borrowed_states: list[Rows] = []
    # A borrowed client's ID is below or above the range that this worker stores, `state.clients`.
    num_clients = weights.size
    ids_below = range(state.clients.start)
    ids_above = range(state.clients.stop, num_clients)

    def upload_and_store(ids: np.ndarray, block: Block, result: LocalResult) -> None:
        """Add the trained clients' messages to the upload, and save the rest of their state.

        `block` is the state from which they started, and `result.changed` has the tensors that
        training has changed since.
        """
        with error_context(f"round {step.round}, aggregation", ids), trainer.report.merging():
            # `message` maps names to the tensors that the clients send. `take_message` removes them
            # from `result.changed`, which leaves only the private tensors there.
            message = result.take_message(block)
            # If the upload keeps every client's message, and the whole cohort's are too large to be
            # aggregated on the GPU, this group's move to main memory at once.
            if needs_all_messages(run) and not _fits_on_device(worker, message, step):
                message = blocks.arrays(message)
            upload.add(run, ids, message, weights.at(ids))
            if step.train:
                upload.rows.append(as_rows({blocks.LOSS: result.loss}, ids))
            private = as_rows(blocks.storable(result.changed), ids)
            state.write(private)  # The store ignores the rows of borrowed clients.
            # Those rows are collected instead, to be returned to the workers that store them.
            for id_range in (ids_below, ids_above):
                if rows := select(private, id_range):  # the rows with IDs in that range
                    borrowed_states.append(blocks.array_rows(rows))

    # The trainer divides the cohort into groups that fit in memory, given the size of one client's
    # state. For each group, it calls `read`, trains, and calls `upload_and_store`.
    read = partial(state.load, borrowed=borrowed)
    trainer.train(cohort, state.row_bytes, read, upload_and_store)
    if _keeps_results(worker):
        worker.upload = upload
        return None, borrowed_states, trainer.report
    return upload, borrowed_states, trainer.report


def update_server(
    worker: ClientWorker, step: Step, *sent: Upload | None
) -> tuple[Block, StageReport]:
    """Aggregate the workers' uploads; return the new global model and the server's metrics.

    A worker that has kept its upload also stores the new model itself, and returns no tensors.
    """
    uploads: list[Upload] = [upload or worker.upload for upload in sent]
    worker.upload = None
    senders = step.cohort.ids
    report = StageReport()
    with error_context(f"round {step.round}, aggregation", senders), report.merging():
        # The aggregation code is shared with gossip, in which each receiver is a client. Client 0
        # therefore plays the server's part, and its state supplies the old global model.
        before = worker.state.load(np.arange(1))
        # `gather` joins what the uploads hold separately for each client into one row per sender.
        received = gather({}, senders, [rows for upload in uploads for rows in upload.rows])
        # The weights sum to 1 over all workers, so the total of their sums is the mean.
        means = Mean._total([upload.sums for upload in uploads])
        if not len(senders):
            # Poisson sampling drew no client, but differential privacy still adds its noise. The
            # old values of the tensors that clients would have sent take the place of their mean.
            means = {name: before[name] for name in worker.context.sent_entries(step, before)}
            report.losses.append(np.empty(0, np.float32))
        created = _new_tensors(before, arrived=received | means)
        # An `Exchange` bundles the inputs of aggregation. It has the receiver's state from `before`
        # and `after` its local training. A server does not train, so the two differ only by the
        # tensors that it has just `created`.
        exchange = Exchange(
            receivers=range(1),
            senders=senders,
            before=before,
            after=before | created,
            received=received,
            means=means,
        )
        model = worker.aggregate(step, exchange, report, stores_results=True)
        if _keeps_results(worker):
            worker.state.share(model)
            return {}, report
        return blocks.arrays(model), report


def _new_tensors(server_state: Block, arrived: Entries) -> Entries:
    """Return a starting value for each tensor that clients have sent but the server lacks so far.

    Aggregation needs the receiver to have its own value of every tensor. For a new tensor, the
    server takes the first row that has arrived. The clients' losses are not part of its state.
    """
    return {
        name: rows[:1]
        for name, rows in arrived.items()
        if name not in server_state and name != blocks.LOSS
    }
