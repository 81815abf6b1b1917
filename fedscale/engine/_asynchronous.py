"""The rounds of asynchronous protocols, which run as waves of independent client updates.

Asynchronous clients finish training at different simulated times. A wave is a set of client updates
that do not depend on each other's results, so they can be computed together.

The two `Stages` classes run a wave from the orchestrator, the process that directs the run. Their
methods are called in the order `select`, `broadcast`, `train`, `aggregate` and `finish`, and each
gets the result of the one before it. They have the workers execute the functions further below:

    AsyncServerStages   `train_stale`, then `apply_updates`
    AsyncGossipStages   `train_peers`, then `mix_peers`

The workers pass tensors around in two forms. A `Block` is {name: array with one row per client}.
`Rows` is {name: (client IDs, array)}, and `as_rows` creates it from a block and its clients' IDs.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.algorithms._runtime.entries import SERVER, STALENESS, UPLOADS
from fedscale.engine import blocks, scheduling
from fedscale.engine._exchange import Exchange
from fedscale.engine._server import Upload, update_server
from fedscale.engine._stages import Future, Stages
from fedscale.engine.errors import error_context
from fedscale.engine.rows import StageReport
from fedscale.payload import BUFFERS
from fedscale.records.state import Block, Rows, as_rows, assemble
from fedscale.steps.step import Step
from fedscale.steps.waves import START, GossipWave, ServerWave, uniform_step

if TYPE_CHECKING:
    from fedscale.engine.training import LocalResult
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
        """Return for each worker {version: model} of the older models that its clients need."""
        models_by_worker = []
        for ids in cohort:  # `cohort` has one array of client IDs per worker.
            # `step.cohort.ids` has the sorted IDs of all clients that train in this wave, and
            # `wave.bases` has, in the same order, the version that each of them downloaded.
            downloaded = self.wave.bases[self.step.cohort.ids.searchsorted(ids)]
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
            # `pool.call` starts a function on a worker and returns a future for each of its
            # `returns` results. Ray replaces a future by its value only if it is an argument of its
            # own, so the models are unpacked, and their versions are passed as a list.
            upload, report = self.workers.pool.call(
                worker_index, train_stale, self.wave, ids, list(models), *models.values(), returns=2
            )
            uploads.append(upload)
            self.reports.append(report)
        return uploads

    def aggregate(self, updates: list[Future]) -> list[Future]:
        """Apply the updates, and keep the replaced global models that clients still train from."""
        wave = self.wave
        workers = self.workers
        # `wave.buffers` has FedBuff's buffers: one group of clients for each server update. For
        # example, two buffers at version 5 replace the versions 5 and 6, and produce version 7.
        replaced_versions = range(wave.version, wave.version + len(wave.buffers))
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


@dataclass
class AsyncGossipStages(Stages[tuple[list[Future], dict[int, Future]]]):
    """The stages of a wave of asynchronous gossip, in which a few clients exchange models."""

    wave: GossipWave

    def select(self) -> list[np.ndarray]:
        """Return the IDs of the clients that take part in this wave, as one array per worker."""
        # A run is `dense` if it has custom components that need all of its clients at once.
        if self.workers.dense:
            all_clients = np.arange(self.step.cohort.size)  # `size` counts all clients of the run.
            return self.workers.by_owner(all_clients)
        # The receivers are the clients that aggregate in this wave. Their `neighbourhood` consists
        # of themselves and of the clients that send to them.
        return self.workers.by_owner(self.step.mixing.neighbourhood(self.wave.receivers))

    def train(
        self, cohort: list[np.ndarray], messages: list[Future]
    ) -> tuple[list[Future], dict[int, Future]]:
        """Return the tensors that the clients send, and by worker index their other new state."""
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
        group_size = min(workers.chunk, scheduling.MAX_RECEIVERS)
        if workers.dense:
            group_size = self.step.cohort.size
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


def _per_row(values: np.ndarray, like: np.ndarray) -> np.ndarray:
    """Reshape one value per client so that it broadcasts over the rows of `like`."""
    return values.reshape(-1, *[1] * (like.ndim - 1))


def _is_difference(wave: ServerWave, name: str) -> bool:
    """Return whether clients upload the change in tensor `name` instead of its new value.

    FedBuff uploads changes (`wave.uploads_changes`), and FedAsync uploads new values. Two kinds of
    tensors are always uploaded as values:

    - The buffers of an `nn.Module` (prefix BUFFERS), because adding a stale change could make a
      BatchNorm running variance negative.
    - What an `Algorithm` sends besides its model (prefix UPLOADS).
    """
    return wave.uploads_changes and not name.startswith((BUFFERS, UPLOADS))


def train_stale(
    worker: ClientWorker, wave: ServerWave, cohort: np.ndarray, numbers: list[int], *versions: Block
) -> tuple[list[Rows], StageReport]:
    """Train each client in `cohort` from the possibly outdated global model that it downloaded.

    `versions[i]` is the older global model whose version is `numbers[i]`. Return the clients'
    uploads, one item per group that trains together, and a report of losses, bytes and durations.
    """
    state = worker.state  # It stores the clients' tensors; `shared` has the current global model.
    trainer = worker.trainer(wave.step)
    model_by_version = {wave.version: state.shared} | dict(zip(numbers, versions, strict=True))
    # Without older models, no tensor needs replacing, since `state.read` gives the current model.
    names_to_replace = list(versions[0]) if versions else []
    messages = []

    def read(ids: np.ndarray) -> Block:
        """Return the clients' state, with the global model that each of them downloaded."""
        client_versions = wave.bases[np.searchsorted(wave.step.cohort.ids, ids)].tolist()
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
        message = {blocks.LOSS: result.loss}
        # `take_message` returns the tensors to upload, and removes them from `result.changed`.
        # What remains there stays on the client.
        for name, value in result.take_message(block).items():
            message[name] = value - block[name] if _is_difference(wave, name) else value
        state.write(as_rows(result.changed, ids))
        messages.append(as_rows(message, ids))

    # The trainer splits the clients into groups that fit in memory, given the bytes per client. For
    # each group, it calls `read`, trains the clients, and calls `send`.
    trainer.train(cohort, state.row_bytes, read, send)
    return messages, trainer.report


def apply_updates(worker: ClientWorker, wave: ServerWave, *messages: list[Rows]) -> tuple[Any, ...]:
    """Apply asynchronous client updates to the global model, as in FedBuff and FedAsync.

    `messages` has the uploads that `train_stale` returned on each worker. Each group of clients in
    `wave.buffers` causes one server update, which reuses the synchronous aggregation: it sees each
    client's model as the current global model plus the client's staleness-weighted change.

    Returns:
        The new global model, logged metrics, and the older models that clients still train from.
    """
    run = worker.context.run
    state = worker.state
    cohort = wave.step.cohort.ids
    all_uploads = [rows for worker_uploads in messages for rows in worker_uploads]
    # `assemble(defaults, ids, sources)` joins several `Rows` into the block of the clients `ids`.
    received = assemble({}, cohort, all_uploads)
    losses = received.pop(blocks.LOSS)
    report = StageReport()
    models_in_use = []
    for version, ids in enumerate(wave.buffers, start=wave.version):
        positions = np.searchsorted(cohort, ids)  # These clients' rows in `received` and `losses`
        # The global model at `version` consists of the shared tensors that clients upload and, for
        # an `Algorithm`, of its `server.state`, which is stored under the name SERVER.
        current = {name: state.shared[name] for name in (*received, SERVER) if name in state.shared}
        if version in wave.in_use:
            models_in_use.append(current)
        # The first context adds the round and clients to errors, and the second times the block.
        with error_context(f"round {wave.step.round}, aggregation", ids), report.merging():
            models = _rebased_models(wave, received, positions, current, version)
            # An `Upload` is the input of a synchronous server update: losses and weighted models.
            upload = Upload(rows=[as_rows({blocks.LOSS: losses[positions]}, ids)])
            upload.add(run, ids, models, weights=np.full(len(ids), 1 / len(ids)))
            # `update_server` aggregates all clients of the step (the plan) that it gets, so with
            # several buffers, it needs a step that lists only the clients of this one.
            step = wave.step
            if len(wave.buffers) > 1:
                step = uniform_step(step.round, run.data.clients, ids, step.wave)
            new_model, server_report = update_server(worker, step, upload)
        report.notes += server_report.notes
        report.extra_scalars = server_report.extra_scalars
        state.share(new_model)  # This updates `state.shared`.
    return new_model, report, *models_in_use


def _rebased_models(
    wave: ServerWave, received: Block, positions: np.ndarray, current: Block, version: int
) -> Block:
    """Return current + scale · change for each client at `positions` of the uploads `received`.

    `current` is the global model at `version`, and a client's scale is its staleness weight.
    """
    models = {}
    for name, values in received.items():
        rows = values[positions]  # This is a copy, which the lines below change in place.
        models[name] = rows
        if name == STALENESS:
            # An `Algorithm` reads here the number of server updates since each client's download.
            rows[:] = version - wave.bases[positions]
            continue
        if name.startswith(UPLOADS):  # What an `Algorithm` sends besides its model stays as it is.
            continue
        if not _is_difference(wave, name):
            rows -= current[name]  # This turns the uploaded values into changes.
        rows *= _per_row(wave.scales[positions].astype(np.float32), rows)
        rows += current[name]
    return models


def _names_with_start(block: Block) -> list[str]:
    """Return the names of the tensors of which `block` also holds a start copy.

    A gossip client's model may be averaged with a neighbour's while the client is still training.
    It therefore keeps, under the prefix START, a copy of the model from which it began to train.
    """
    return [name for name in block if f"{START}.{name}" in block]


def train_peers(
    worker: ClientWorker, step: Step, clients: np.ndarray
) -> tuple[Rows, Rows, StageReport]:
    """Train the active clients among `clients` for one wave of asynchronous gossip.

    A client trains from its start copy, and the resulting change is added to its current model.
    The inactive clients only send their current models.

    Returns:
        The tensors that the clients send, their other changed state, and training metrics.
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
        """Add the clients' changes to their current models, and collect the results."""
        # Both names refer to one dict, from which `take_message` below removes what is sent.
        changed = blocks.arrays(result.changed)
        result.changed = changed
        # `start` is what `read` returned. Read the current values of the sent and changed tensors,
        # except for those that training has only just created.
        needed_names = list({*result.sent, *changed} & set(start))
        current = state.read(ids, needed_names)
        for name in _names_with_start(start):
            if name in changed:
                changed[name] = current[name] + (changed[name] - start[name])
        # A sent tensor comes from `changed`, or from `current` if training has not changed it.
        message = result.take_message(current) | {blocks.LOSS: result.loss}
        messages.append(as_rows(message, ids))
        private.append(as_rows(changed, ids))

    trainer.train(clients, state.row_bytes, read, send)
    # Every private tensor that some client has changed needs a row for each of `clients`. In
    # `assemble`, later sources win: a client gets its new value, or else its stored one, or else
    # the value that all clients share.
    private_names = list(dict.fromkeys(name for rows in private for name in rows))
    other_state = assemble(
        state.shared, clients, [state.rows(clients, private_names), *private], private_names
    )
    sent = assemble({}, clients, messages)
    return as_rows(sent, clients), as_rows(other_state, clients), trainer.report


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
    if worker.context.dense:  # Custom components need all of the worker's clients at once.
        ids = worker.context.ids
        senders = np.arange(step.cohort.size)
    else:
        ids = receivers
        senders = step.mixing.neighbourhood(receivers)
    with error_context(f"round {step.round}, aggregation", ids), report.merging():
        # `before` and `after` are the clients' tensors before and after this wave's training.
        before = state.read(ids)
        after = before | assemble({}, ids, [private, *messages])
        del after[blocks.LOSS]
        exchange = Exchange(ids, senders, before, after, received=assemble({}, senders, messages))
        after |= worker.aggregate(step, exchange, report)  # It returns the aggregated tensors.
        # Renew the start copies of the clients that have trained, for which `cohort.at` is True.
        for name in _names_with_start(after):
            has_trained = _per_row(step.cohort.at(ids), after[name])
            start_name = f"{START}.{name}"
            after[start_name] = np.where(has_trained, after[name], after[start_name])
        # Store only the receivers' rows. With `dense`, `ids` also has other clients.
        new_state = assemble({}, receivers, [as_rows(after, ids)])
        state.write(as_rows(new_state, receivers))
    return report
