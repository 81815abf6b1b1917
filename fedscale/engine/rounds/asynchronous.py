"""The rounds of asynchronous protocols, which run as waves of independent client updates.

Asynchronous clients finish training at different simulated times. A wave is a set of client updates
that do not depend on each other's results, so they can be computed together.

Each protocol has a `Stages` class, whose methods run in the orchestrator, the process that directs
the run. They are called in the order `select`, `broadcast`, `train`, `aggregate` and `finish`, and
have the workers execute the two functions that follow the class:

    class               training        aggregation
    AsyncServerStages   `train_stale`   `apply_updates`
    AsyncGossipStages   `train_peers`   `mix_peers`

The workers hold the clients' tensors in two forms:

- A `Block` is {name: array}. An array has one row per client, or one row that all share.
- `Rows` is {name: (client IDs, array)}, and so also says whose rows the array holds.

`as_rows(block, ids)` converts a block to `Rows`. `assemble` converts back: it collects the rows of
the clients `ids` from several `sources`. A client without a row there gets its value from the block
`shared`.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.algorithms.runtime.entries import SERVER, STALENESS, UPLOADS
from fedscale.core.payload import BUFFERS
from fedscale.core.steps.step import Step
from fedscale.core.steps.waves import START, GossipWave, ServerWave, uniform_step
from fedscale.engine import blocks, scheduling
from fedscale.engine.client_axis import per_row
from fedscale.engine.errors import error_context
from fedscale.engine.rounds.exchange import Exchange
from fedscale.engine.rounds.server import Upload, update_server
from fedscale.engine.rounds.stages import Future, Stages
from fedscale.engine.rows import StageReport
from fedscale.store.checkpoints.state import Block, Rows, as_rows, assemble

if TYPE_CHECKING:
    from fedscale.engine.rounds.local_result import LocalResult
    from fedscale.engine.worker import ClientWorker


@dataclass
class AsyncServerStages(Stages[list[Future]]):
    """The stages of a wave of FedBuff or FedAsync, whose clients train from outdated models.

    The version of a global model is the number of server updates that led to it. Every worker has
    the current version, `wave.version`. `workers.versions` maps older versions to their models for
    as long as clients still train from them.
    """

    wave: ServerWave

    def broadcast(self, cohort: list[np.ndarray]) -> list[Future]:
        """Return for each worker {version: model} of the older models that its clients need.

        `cohort` has the IDs of the clients that train in this wave, as one array per worker.
        """
        models_by_worker = []
        for ids in cohort:
            # `wave.bases` has the version that each client of the wave downloaded. It is ordered
            # like `step.cohort.ids`, the sorted IDs of those clients. For example, if the IDs are
            # [2, 5, 9], then client 5 is at position 1 and has downloaded the version `bases[1]`.
            positions = self.step.cohort.ids.searchsorted(ids)
            downloaded = self.wave.bases[positions]
            outdated = sorted(set(downloaded.tolist()) - {self.wave.version})
            models_by_worker.append(
                {version: self.workers.versions[version] for version in outdated}
            )
        return models_by_worker

    def train(self, cohort: list[np.ndarray], messages: list[Future]) -> list[Future]:
        """Return each worker's client updates; `messages` is the result of `broadcast`."""
        uploads = []
        for worker_index, (ids, models) in enumerate(zip(cohort, messages, strict=True)):
            if not len(ids):
                continue
            # `pool.call` starts a function on a worker, and returns one future for each of its
            # results, of which there are `returns`. The models are futures too. Ray resolves only
            # futures that are separate arguments, so the dict is passed as its keys and values.
            upload, report = self.workers.pool.call(
                worker_index, train_stale, self.wave, ids, list(models), *models.values(), returns=2
            )
            uploads.append(upload)
            self.reports.append(report)  # The reports become the round's row of results.
        return uploads

    def aggregate(self, updates: list[Future]) -> list[Future]:
        """Apply the updates, and keep the replaced global models that clients still train from."""
        wave = self.wave
        workers = self.workers
        # `wave.buffers` has one array of client IDs for each server update. For example, two server
        # updates at version 5 replace the versions 5 and 6, and produce version 7.
        num_server_updates = len(wave.buffers)
        replaced_versions = range(wave.version, wave.version + num_server_updates)
        # `wave.in_use` has the versions from which clients of later waves will train.
        kept_versions = sorted(wave.in_use & set(replaced_versions))
        # Worker 0 acts as the server.
        new_model, report, *kept_models = workers.pool.call(
            0, apply_updates, wave, *updates, returns=2 + len(kept_versions)
        )
        workers.versions = {
            version: model for version, model in workers.versions.items() if version in wave.in_use
        }
        workers.versions.update(zip(kept_versions, kept_models, strict=True))
        self.reports.append(report)
        return [new_model]

    def finish(self, results: list[Future]) -> None:
        """Give every worker the new global model."""
        drop_moments = False  # The clients keep their optimizer state.
        self.reports += self.workers.call_all("finish_step", drop_moments, *results)


def train_stale(
    worker: ClientWorker, wave: ServerWave, cohort: np.ndarray, numbers: list[int], *versions: Block
) -> tuple[list[Rows], StageReport]:
    """Train each client in `cohort` from the possibly outdated global model that it downloaded.

    Args:
        worker: the worker that stores these clients.
        wave: the plan of the wave.
        cohort: the IDs of the clients to train.
        numbers: the versions of the older global models that these clients need.
        versions: those models, in the same order.

    Returns:
        The uploads of each group of clients that trained together, and a report of losses, bytes
        and durations.
    """
    state = worker.state  # It stores the clients' tensors; `shared` has the current global model.
    trainer = worker.trainer(wave.step)
    older_models = versions
    older_model_by_version = dict(zip(numbers, older_models, strict=True))
    model_by_version = {wave.version: state.shared} | older_model_by_version
    # All older models have the same tensor names. Without older models, no tensor needs replacing,
    # because `state.read` gives the current model.
    names_to_replace = list(older_models[0]) if older_models else []
    uploads = []

    def read(ids: np.ndarray) -> Block:
        """Return the clients' state, with the global model that each of them downloaded."""
        positions = np.searchsorted(wave.step.cohort.ids, ids)  # among the clients of the wave
        client_versions = wave.bases[positions].tolist()
        # Each array of a global model has one row, so this gives one row per client.
        downloaded = {
            name: np.concatenate([model_by_version[version][name] for version in client_versions])
            for name in names_to_replace
        }
        return state.read(ids) | downloaded

    def send(ids: np.ndarray, block: Block, result: LocalResult) -> None:
        """Upload the results of the clients that trained from `block`, and store their state."""
        # `result.changed` has the tensors that training has changed. They become NumPy arrays here.
        result.changed = blocks.arrays(result.changed)
        uploaded = result.take_message(block)  # This leaves the private tensors in `changed`.
        message = {blocks.LOSS: result.loss}
        for name, value in uploaded.items():
            message[name] = value - block[name] if _is_difference(wave, name) else value
        state.write(as_rows(result.changed, ids))
        uploads.append(as_rows(message, ids))

    # The trainer splits the clients into groups that fit in memory, given the bytes per client. For
    # each group, it calls `read`, trains the clients, and calls `send`.
    trainer.train(cohort, state.row_bytes, read, send)
    return uploads, trainer.report


def apply_updates(worker: ClientWorker, wave: ServerWave, *messages: list[Rows]) -> tuple[Any, ...]:
    """Apply asynchronous client updates to the global model, as in FedBuff and FedAsync.

    `messages` has the uploads that `train_stale` returned on each worker. Each array of client IDs
    in `wave.buffers` causes one server update, which has two steps:

    1. Each client's change is weighted by its staleness and added to the current global model. The
       result is the client's rebased model.
    2. The rebased models are aggregated as if they came from a synchronous round. With averaging,
       this gives the current model plus the mean of the weighted changes.

    Returns:
        The new global model, logged metrics, and the older models that clients still train from.
    """
    run = worker.context.run
    state = worker.state
    cohort = wave.step.cohort.ids
    all_uploads = [rows for worker_uploads in messages for rows in worker_uploads]
    received = assemble(shared={}, ids=cohort, sources=all_uploads)
    losses = received.pop(blocks.LOSS)
    report = StageReport()
    models_in_use = []
    for version, ids in enumerate(wave.buffers, start=wave.version):
        positions = np.searchsorted(cohort, ids)  # These clients' rows in `received` and `losses`
        # The global model at `version` has the server's value of every uploaded tensor.
        # It includes the entry `SERVER`, in which an `Algorithm` stores its `server.state`.
        global_model = {
            name: state.shared[name] for name in (*received, SERVER) if name in state.shared
        }
        if version in wave.in_use:
            models_in_use.append(global_model)
        # The first context adds the round and clients to errors, and the second times the block.
        with error_context(f"round {wave.step.round}, aggregation", ids), report.merging():
            rebased_models = _rebased_models(wave, received, positions, global_model, version)
            # `update_server` is the aggregation of a synchronous round, and takes an `Upload`. This
            # one holds the clients' losses, and their models with equal weights.
            upload = Upload(rows=[as_rows({blocks.LOSS: losses[positions]}, ids)])
            upload.add(run, ids, rebased_models, weights=np.full(len(ids), 1 / len(ids)))
            step = _step_of_server_update(wave, ids, run.data.clients)
            new_model, server_report = update_server(worker, step, upload)
        report.notes += server_report.notes  # These are the metrics that the server has logged.
        report.effort.add(server_report.effort)  # An `aggregate` hook may train the model.
        report.extra_scalars = server_report.extra_scalars
        state.share(new_model)  # This updates `state.shared`.
    return new_model, report, *models_in_use


def _rebased_models(
    wave: ServerWave, received: Block, positions: np.ndarray, current: Block, version: int
) -> Block:
    """Return current + scale · change for each client at `positions` of the uploads `received`.

    `current` is the global model at `version`, and a client's scale is its staleness weight.

    Suppose that a client has trained a parameter from 1.0 to 1.5, while the server's value has
    moved on to 2.0. With the scale 0.2, FedBuff gives 2.0 + 0.2 · (1.5 − 1.0) = 2.1. FedAsync
    measures the change from the server's value instead, and gives 2.0 + 0.2 · (1.5 − 2.0) = 1.9.
    """
    models = {}
    for name, uploaded_rows in received.items():
        rows = uploaded_rows[positions]  # This is a copy, which the lines below change in place.
        is_model_tensor = not name.startswith(UPLOADS)
        if is_model_tensor:
            if not _is_difference(wave, name):
                rows -= current[name]  # This turns the uploaded values into changes.
            rows *= per_row(wave.scales[positions].astype(np.float32), rows)
            rows += current[name]
        elif name == STALENESS:
            # An `Algorithm`'s other uploads stay as they are, except for this placeholder. It gets
            # the number of server updates since each client's download.
            rows[:] = version - wave.bases[positions]
        models[name] = rows
    return models


def _step_of_server_update(wave: ServerWave, ids: np.ndarray, population: int) -> Step:
    """Return a plan that lists only the clients `ids`, which one server update aggregates.

    `update_server` expects a model from every client in its plan. `wave.step` lists all clients of
    the wave, so it can serve as that plan only if the wave has a single server update.
    """
    if len(wave.buffers) > 1:
        return uniform_step(wave.step.round, population, ids, wave.step.wave)
    return wave.step


def _is_difference(wave: ServerWave, name: str) -> bool:
    """Return whether clients upload the change in tensor `name` instead of its new value.

    FedBuff uploads changes (`wave.uploads_changes`), and FedAsync uploads new values. Two kinds of
    tensors are always uploaded as values:

    - Module state such as BatchNorm statistics, whose names start with `BUFFERS`. Adding a stale
      change could make a running variance negative.
    - What an `Algorithm` sends besides its model. These names start with `UPLOADS`.
    """
    return wave.uploads_changes and not name.startswith((BUFFERS, UPLOADS))


@dataclass
class AsyncGossipStages(Stages[tuple[list[Future], dict[int, Future]]]):
    """The stages of a wave of asynchronous gossip, in which a few clients exchange models.

    A neighbour may average its model with that of a client that is still training. Each client
    therefore stores two models: its current one, and the start copy from which it began to train.
    When the client finishes, the change from the start copy is added to its current model.
    """

    wave: GossipWave

    def select(self) -> list[np.ndarray]:
        """Return the IDs of the clients in this wave, as one array per worker."""
        # A run is `dense` if it has custom components that need all of its clients at once.
        if self.workers.dense:
            population = self.step.cohort.size  # `step.cohort` is a mask over all clients.
            return self.workers.by_owner(np.arange(population))
        # The receivers are the clients that aggregate in this wave. Their `neighbourhood` consists
        # of themselves and of the clients that send to them.
        return self.workers.by_owner(self.step.mixing.neighbourhood(self.wave.receivers))

    def train(
        self, cohort: list[np.ndarray], messages: list[Future]
    ) -> tuple[list[Future], dict[int, Future]]:
        """Train the clients in `cohort`, which has one array of IDs per worker.

        Gossip has no broadcast, so `messages` is ignored.

        Returns:
            A list with the tensors that each worker's clients send, and a dict from each worker's
            index to its clients' private state, which is the new state that they do not send.
        """
        pool = self.workers.pool
        sent_by_worker = []
        private_by_worker = {}
        for worker_index, ids in enumerate(cohort):
            if not len(ids):
                continue
            sent, private, report = pool.call(worker_index, train_peers, self.step, ids, returns=3)
            sent_by_worker.append(sent)
            private_by_worker[worker_index] = private
            self.reports.append(report)
        return sent_by_worker, private_by_worker

    def aggregate(self, updates: tuple[list[Future], dict[int, Future]]) -> list[Future]:
        """Have each worker aggregate and store the models of its own receivers."""
        sent_by_worker, private_by_worker = updates
        workers = self.workers
        # A worker aggregates its receivers in groups to limit its memory, except in a dense run.
        if workers.dense:
            group_size = self.step.cohort.size  # This is the number of clients in the run.
        else:
            group_size = min(workers.chunk, scheduling.MAX_RECEIVERS)
        for worker_index, receivers in enumerate(workers.by_owner(self.wave.receivers)):
            for ids in scheduling.chunks(receivers, group_size):
                private = private_by_worker[worker_index]
                report = workers.pool.call(
                    worker_index, mix_peers, self.step, ids, private, *sent_by_worker
                )
                self.reports.append(report)
        return []

    def finish(self, results: list[Future]) -> None:
        """Do nothing, because the clients share no model."""


def train_peers(
    worker: ClientWorker, step: Step, clients: np.ndarray
) -> tuple[Rows, Rows, StageReport]:
    """Train the active clients among `clients` for one wave of asynchronous gossip.

    A client trains from its start copy, and the resulting change is added to its current model.
    The inactive clients only send their current models.

    Returns:
        The tensors that the clients send, the changed tensors that stay private, and a report of
        losses, bytes and durations.
    """
    state = worker.state
    trainer = worker.trainer(step)
    messages = []
    private = []

    def read(ids: np.ndarray) -> Block:
        """Return the clients' state, with each model replaced by its start copy."""
        block = state.read(ids)
        return block | {name: block[f"{START}.{name}"] for name in _names_with_start(block)}

    def send(ids: np.ndarray, start: Block, result: LocalResult) -> None:
        """Collect the results of a group of clients that has trained from the tensors `start`."""
        # `result.changed` has the tensors that training has changed. They become NumPy arrays here.
        result.changed = blocks.arrays(result.changed)
        # `current` gets the stored values of the tensors that are sent or have changed. A tensor
        # that training has only just created has no stored value, and is not in `start` either.
        sent_or_changed = {*result.sent, *result.changed}
        current = state.read(ids, list(sent_or_changed & set(start)))
        # Training began from the start copy, so its change is added to the current model.
        for name in _names_with_start(start):
            if name in result.changed:
                result.changed[name] = current[name] + (result.changed[name] - start[name])
        message = result.take_message(current)  # This leaves the private tensors in `changed`.
        messages.append(as_rows(message | {blocks.LOSS: result.loss}, ids))
        private.append(as_rows(result.changed, ids))

    # For each group of clients, the trainer calls `read`, trains the clients, and calls `send`.
    trainer.train(clients, state.row_bytes, read, send)

    # Join the groups. A private tensor that any group has changed needs a row for every client. A
    # client gets its new value, or else its stored one, or else the value that all clients share.
    private_names = list(dict.fromkeys(name for rows in private for name in rows))
    private_state = assemble(
        shared=state.shared,
        ids=clients,
        sources=[state.rows(clients, private_names), *private],  # Later sources take precedence.
        names=private_names,
    )
    sent = assemble(shared={}, ids=clients, sources=messages)
    return as_rows(sent, clients), as_rows(private_state, clients), trainer.report


def mix_peers(
    worker: ClientWorker, step: Step, receivers: np.ndarray, private: Rows, *messages: Rows
) -> StageReport:
    """Aggregate each receiving client's model with its neighbours' in asynchronous gossip.

    A client that has just finished training starts its next local update from the aggregated model.
    `private` is the unsent state that `train_peers` returned on this worker, and `messages` has the
    sent tensors that it returned on each of the workers.
    """
    state = worker.state
    report = StageReport()
    # The aggregation is computed for the clients `ids`, which are normally the receivers. In a
    # dense run, custom components need all of the worker's clients at once. The aggregation then
    # covers all of them, and the results of those that are not receivers are discarded at the end.
    if worker.context.dense:
        ids = worker.context.ids
        senders = np.arange(step.cohort.size)  # These are all clients of the run.
    else:
        ids = receivers
        senders = step.mixing.neighbourhood(receivers)
    with error_context(f"round {step.round}, aggregation", ids), report.merging():
        # `before` and `after` are the clients' tensors before and after this wave's training.
        before = state.read(ids)
        after = before | assemble(shared={}, ids=ids, sources=[private, *messages])
        del after[blocks.LOSS]  # The messages include the loss, which is not part of the state.
        # An `Exchange` bundles the inputs of aggregation: the state of the clients that aggregate,
        # and the tensors that they have received, with one row per sender.
        exchange = Exchange(
            receivers=ids,
            senders=senders,
            before=before,
            after=after,
            received=assemble(shared={}, ids=senders, sources=messages),
        )
        after |= blocks.arrays(worker.aggregate(step, exchange, report))
        # The aggregated model becomes the new start copy of each client that has just trained.
        # `step.cohort.at(ids)` returns a mask that is True for those clients.
        for name in _names_with_start(after):
            has_trained = per_row(step.cohort.at(ids), after[name])
            start_name = f"{START}.{name}"
            after[start_name] = np.where(has_trained, after[name], after[start_name])
        # Select the receivers' rows from those of `ids`, and store them.
        new_state = assemble(shared={}, ids=receivers, sources=[as_rows(after, ids)])
        state.write(as_rows(new_state, receivers))
    return report


def _names_with_start(block: Block) -> list[str]:
    """Return the names of the tensors of which `block` also holds a start copy.

    The start copy of "head.bias", for example, has the name f"{START}.head.bias".
    """
    return [name for name in block if f"{START}.{name}" in block]
