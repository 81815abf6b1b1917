"""A round with a server, which receives the sampled clients' updates and computes one model.

The orchestrator, the process that directs the run, calls the `ServerStages` methods `select`,
`broadcast`, `train` and `aggregate` in this order, which start the functions below the class on the
workers. `pool.call(index, function, *args, returns=n)` runs `function(worker, *args)` on one worker
and returns a `Future` for each of its n results. A future that is passed to another call arrives
there as its value.

`step` is the round's plan: `step.cohort` marks the sampled clients, and `step.mixing.row` has their
aggregation weights. Each worker stores the state of a range of clients (`workers.layout`), but may
borrow another worker's clients for a round to balance the load.

`Block` and `Entries` map names to arrays or tensors with one row per client, and `Rows` maps names
to (client IDs, array). Transforms are the privacy, compression and attack components.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.config import RunConfig
from fedscale.engine import blocks, scheduling
from fedscale.engine._algorithms.selection import selected_step
from fedscale.engine._exchange import Exchange, needs_all_messages
from fedscale.engine._stages import Future, Stages, Workers
from fedscale.engine.blocks import Entries
from fedscale.engine.errors import error_context
from fedscale.engine.problems import precomputes_features
from fedscale.engine.rows import StageReport
from fedscale.merge.mean import Mean
from fedscale.part import overrides_hook
from fedscale.records.state import Block, Rows, as_rows, assemble, select
from fedscale.steps.step import Step
from fedscale.updates._transform import transforms

if TYPE_CHECKING:
    from fedscale.engine._algorithms.runner import Inbox
    from fedscale.engine.training import LocalResult
    from fedscale.engine.worker import ClientWorker

MOVED_CHUNKS = 4
"""Load balancing moves at most this many chunks of clients per worker and round."""


@dataclass
class Upload:
    """The data that one worker uploads to the server for the clients that it trained.

    Its tensors stay on the worker's GPU, unless they are sent to another process.

    Attributes:
        sums: the weighted sum of the clients' tensors, if they only need averaging.
        rows: each client's training loss, and its tensors if the aggregation needs them.
        device: where the sum is computed.
    """

    sums: Entries = field(default_factory=dict)
    rows: list[Rows] = field(default_factory=list)
    device: str = "cpu"

    def add(self, run: RunConfig, ids: np.ndarray, models: Entries, weights: np.ndarray) -> None:
        """Add the models of clients `ids` to the weighted sum, or keep them if it is not enough."""
        if needs_all_messages(run):  # The aggregation is not a weighted mean, as with a median.
            self.rows.append(as_rows(models, ids))
        else:
            tensors = blocks.views(models, self.device, len(ids))
            # `exact` sums in float64, so that the mean does not depend on the number of workers.
            Mean._accumulate(self.sums, tensors, weights, exact=run.algorithm is not None)

    def __reduce__(self) -> tuple[Any, ...]:
        """Move the tensors to main memory when Ray sends the upload to another process."""
        return Upload, (blocks.arrays(self.sums), [_in_main_memory(rows) for rows in self.rows])


def _in_main_memory(rows: Rows) -> Rows:
    values = blocks.arrays({name: value for name, (_, value) in rows.items()})
    return {name: (ids, values[name]) for name, (ids, _) in rows.items()}


# The type argument is what `train` passes to `aggregate`: (uploads, borrowed clients' new state).
class ServerStages(Stages[tuple[list[Future], list[Future]]]):
    """The stages of a round in which all clients adopt the same aggregate."""

    @staticmethod
    def suits(workers: Workers, step: Step) -> bool:
        """Return whether all clients get the same aggregate, so it can be computed only once."""
        run = workers.run
        cohort_size = len(step.cohort.ids)
        # No custom component may need all clients at once (`dense`), all clients must share one row
        # of weights, and they must train before they aggregate ("adapt").
        if workers.dense or step.mixing.row is None or step.order != "adapt":
            return False
        if step.round == run.total_steps and run.serves:
            return False  # The server trains a final model from every client's model.
        if step.describe and cohort_size < run.data.clients:
            return False  # The round collects feature statistics, also from unsampled clients.
        # A round without clients has an aggregate only if a privacy mechanism, the kind of
        # transform that `_covers_message`, adds noise in it.
        if not cohort_size and not any(transform._covers_message for transform in transforms(run)):
            return False
        if run.regime.server:
            return True

        # Peers with equal mixing weights can still end up with different models.
        has_receive_hook = run.trains and overrides_hook(run.local, "receive")
        per_receiver = any(transform._per_receiver for transform in transforms(run))
        has_server_hooks = run.algorithm is not None and run.algorithm._has_server_hooks
        return not (needs_all_messages(run) or has_receive_hook or per_receiver or has_server_hooks)

    def select(self) -> list[np.ndarray]:
        """Assign the sampled clients to workers so that each gets a similar number of samples."""
        workers = self.workers
        # An algorithm's `select` hook may replace the sampled clients.
        self.step = selected_step(workers, self.step, self.reports)
        max_moves = 0  # Precomputed features exist only on the worker that stores the client.
        if self.step.train and not precomputes_features(workers.run):
            max_moves = MOVED_CHUNKS * workers.chunk * len(workers.layout)
        return scheduling.balance(self.step.cohort.ids, workers.samples, workers.layout, max_moves)

    def broadcast(self, cohort: list[np.ndarray]) -> list[Future]:
        """Create each client's message, unless it is the global model, which every worker has."""
        algorithm = self.workers.run.algorithm
        if algorithm is None or not (self.step.train and overrides_hook(algorithm, "broadcast")):
            return super().broadcast(cohort)  # None for every worker
        report, *inboxes = self.workers.pool.call(
            0, create_messages, self.step, cohort, returns=1 + len(cohort)
        )
        self.reports.append(report)
        return inboxes

    def train(
        self, cohort: list[np.ndarray], messages: list[Future]
    ) -> tuple[list[Future], list[Future]]:
        """Return the workers' uploads, and the new state of clients that other workers store."""
        workers = self.workers
        # `cohort` has each worker's client IDs. Read the state of those that another worker stores.
        borrowed = [workers.fetch("read", ids, recipient=index) for index, ids in enumerate(cohort)]
        is_empty_round = not len(self.step.cohort.ids)
        uploads = []
        returned = []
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
                returned.append(state)
                self.reports.append(report)
        return uploads, returned

    def aggregate(self, updates: tuple[list[Future], list[Future]]) -> list[Future]:
        """Compute the new global model on the first worker."""
        uploads, returned = updates
        model, report = self.workers.pool.call(0, update_server, self.step, *uploads, returns=2)
        self.reports.append(report)
        # Every worker then stores the model, and its own clients among the returned ones.
        return [model, *returned]


def create_messages(worker: ClientWorker, step: Step, cohort: list[np.ndarray]) -> tuple[Any, ...]:
    """Call an algorithm's `broadcast` for every client; return a report and each worker's inbox."""
    assert worker.algorithm is not None
    report = StageReport()
    inboxes = worker.algorithm.broadcast(step, cohort, worker.state.shared, report)
    # The hook may have changed the server's model and state, of which every inbox has a copy.
    worker.state.share(inboxes[0].server)
    return report, *inboxes


def train_cohort(
    worker: ClientWorker, step: Step, cohort: np.ndarray, inbox: Inbox | None, *borrowed: Rows
) -> tuple[Upload, list[Rows], StageReport]:
    """Train the sampled clients that were assigned to a worker, and sum their models.

    Args:
        worker: the worker.
        step: the plan for this round, including the server's aggregation weights.
        cohort: the sorted IDs of the clients to train, which may belong to other workers.
        inbox: the clients' own messages, if the server sends more than its model.
        borrowed: the per-client state of the clients that belong to other workers.

    Returns:
        The upload to the server, the borrowed clients' new state, and training metrics.
    """
    run = worker.context.run
    state = worker.state
    weights = step.mixing.row
    assert weights is not None
    # `share` sets values for all of the worker's clients: here, those that `broadcast` changed.
    state.share(inbox.server if inbox else {})
    trainer = worker.trainer(step, inbox)
    upload = Upload(device=worker.context.update_device)
    returned: list[Rows] = []
    # These are the IDs below and above this worker's own range.
    other_workers_clients = (range(state.clients.start), range(state.clients.stop, weights.size))

    def read(ids: np.ndarray) -> Block:
        """Return the clients' state: their own or borrowed rows, and else the shared values."""
        return assemble(state.shared, ids, [state.rows(ids), *borrowed])

    def send(ids: np.ndarray, block: Block, result: LocalResult) -> None:
        """Add the trained clients' messages to the upload, and save the rest of their state."""
        with error_context(f"round {step.round}, aggregation", ids), trainer.report.merging():
            message = result.take_message(block)
            if needs_all_messages(run) and len(ids) < len(step.cohort.ids):
                message = blocks.arrays(message)  # The GPU holds only one group at a time.
            upload.add(run, ids, message, weights.at(ids))
            if step.train:
                upload.rows.append(as_rows({blocks.LOSS: result.loss}, ids))
            # `take_message` has left in `changed` what is not sent. `write` stores the rows of this
            # worker's own clients, and those of borrowed clients are returned to their workers.
            private = as_rows(blocks.arrays(result.changed), ids)
            state.write(private)
            for clients in other_workers_clients:
                if rows := select(private, clients):
                    returned.append(rows)

    # For each group of clients, the trainer calls `read`, trains them, and calls `send`.
    trainer.train(cohort, state.row_bytes, read, send)
    return upload, returned, trainer.report


def update_server(worker: ClientWorker, step: Step, *uploads: Upload) -> tuple[Block, StageReport]:
    """Aggregate the workers' uploads; return the new global model and the server's metrics."""
    senders = step.cohort.ids
    report = StageReport()
    with error_context(f"round {step.round}, aggregation", senders), report.merging():
        before = worker.state.read(np.arange(1))  # Client 0 represents the server.
        received = assemble({}, senders, [rows for upload in uploads for rows in upload.rows])
        # The weights sum to 1 over all workers, so the total of their sums is the mean.
        means = Mean._total([upload.sums for upload in uploads])
        if not len(senders):  # Poisson sampling drew nobody; the server still adds noise.
            means = {name: before[name] for name in worker.context.sent_entries(step, before)}
            report.losses.append(np.empty(0, np.float32))
        # The server needs a row for the entries that clients have created in this round.
        created = {
            name: rows[:1]
            for name, rows in (received | means).items()
            if name not in before and name != blocks.LOSS
        }
        # `before` and `after` surround the receiver's local training, and a server does none.
        exchange = Exchange(
            receivers=range(1),
            senders=senders,
            before=before,
            after=before | created,
            received=received,
            means=means,
        )
        return worker.aggregate(step, exchange, report), report
