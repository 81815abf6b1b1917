"""The rounds of asynchronous protocols, which run as waves of independent client updates.

The `Stages` classes run in the orchestrator, and call the functions below them on the workers:

    AsyncServerStages   `train_stale`, then `apply_updates`
    AsyncGossipStages   `train_peers`, then `mix_peers`

A wave's `step` is its plan, and `step.cohort.ids` are the sorted IDs of the clients that train.
Global models are numbered by version, which counts the server updates, and `wave.version` is the
current one.

A `Block` maps names to arrays with one row per client, and `Rows` also pairs each array with its
client IDs. `assemble(defaults, ids, sources)` builds the block of clients `ids` from several
`Rows`, of which later ones win.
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
    """The stages of a wave of FedBuff or FedAsync, whose clients train from outdated models."""

    wave: ServerWave

    def broadcast(self, cohort: list[np.ndarray]) -> list[Future]:
        """Return for each worker the older global models that its clients downloaded."""
        messages = []
        for ids in cohort:  # It has one array of client IDs per worker.
            # `bases` has the version that each client of the wave downloaded, and
            # `workers.versions` the older global models by version.
            downloaded = self.wave.bases[self.step.cohort.ids.searchsorted(ids)]
            outdated = sorted(set(downloaded.tolist()) - {self.wave.version})
            messages.append({number: self.workers.versions[number] for number in outdated})
        return messages

    def train(self, cohort: list[np.ndarray], messages: list[Future]) -> list[Future]:
        """Return each worker's client updates."""
        uploads = []
        for index, (ids, models) in enumerate(zip(cohort, messages, strict=True)):
            if not len(ids):
                continue
            # Ray resolves only top-level references, so each model is an argument of its own.
            sent, report = self.workers.pool.call(
                index, train_stale, self.wave, ids, list(models), *models.values(), returns=2
            )
            uploads.append(sent)
            self.reports.append(report)
        return uploads

    def aggregate(self, updates: list[Future]) -> list[Future]:
        """Apply the updates, and keep the replaced global models that clients still train from."""
        wave = self.wave
        workers = self.workers
        # Each of `buffers`, a group of clients, causes one server update, which replaces a version.
        # `in_use` has the versions that later waves still need.
        replaced_numbers = range(wave.version, wave.version + len(wave.buffers))
        kept_numbers = sorted(wave.in_use & set(replaced_numbers))
        model, report, *kept_models = workers.pool.call(
            0, apply_updates, wave, *updates, returns=2 + len(kept_numbers)
        )
        workers.versions = {
            number: older for number, older in workers.versions.items() if number in wave.in_use
        }
        workers.versions.update(zip(kept_numbers, kept_models, strict=True))
        self.reports.append(report)
        return [model]

    def finish(self, results: list[Future]) -> None:
        """Give every worker the new global model."""
        drop_moments = False  # The clients keep their optimizer state.
        self.reports += self.workers.call_all("finish_step", drop_moments, *results)


@dataclass
class AsyncGossipStages(Stages[tuple[list[Future], dict[int, Future]]]):
    """The stages of a wave of asynchronous gossip, in which a few clients exchange models."""

    wave: GossipWave

    def select(self) -> list[np.ndarray]:
        """Return the receivers, which aggregate in this wave, and their neighbours, by worker."""
        if self.workers.dense:  # Custom components need all clients at once, so all are selected.
            return self.workers.by_owner(np.arange(self.step.cohort.size))
        return self.workers.by_owner(self.step.mixing.neighbourhood(self.wave.receivers))

    def train(
        self, cohort: list[np.ndarray], messages: list[Future]
    ) -> tuple[list[Future], dict[int, Future]]:
        """Return each worker's messages, and the other new state of its clients."""
        pool = self.workers.pool
        sent = []
        private = {}
        for index, ids in enumerate(cohort):
            if len(ids):
                rows, state, report = pool.call(index, train_peers, self.step, ids, returns=3)
                sent.append(rows)
                private[index] = state
                self.reports.append(report)
        return sent, private

    def aggregate(self, updates: tuple[list[Future], dict[int, Future]]) -> list[Future]:
        """Aggregate and store the receivers' models."""
        sent, private = updates
        workers = self.workers
        # A worker aggregates its receivers in groups, to limit its memory.
        group_size = min(workers.chunk, scheduling.MAX_RECEIVERS)
        if workers.dense:
            group_size = self.step.cohort.size
        for index, receivers in enumerate(workers.by_owner(self.wave.receivers)):
            for ids in scheduling.chunks(receivers, group_size):
                report = workers.pool.call(index, mix_peers, self.step, ids, private[index], *sent)
                self.reports.append(report)
        return []

    def finish(self, results: list[Future]) -> None:
        """Do nothing, because the clients share no model."""


def _per_row(values: np.ndarray, like: np.ndarray) -> np.ndarray:
    """Reshape one value per client so that it broadcasts over the rows of `like`."""
    return values.reshape(-1, *[1] * (like.ndim - 1))


def _is_difference(wave: ServerWave, name: str) -> bool:
    """Return whether clients upload the change in tensor `name` instead of its new value.

    A module's buffers are uploaded as values, because adding a stale change could make a BatchNorm
    running variance negative. The UPLOADS entries accompany an algorithm's model and are not
    weights.
    """
    return wave.uploads_changes and not name.startswith((BUFFERS, UPLOADS))


def train_stale(
    worker: ClientWorker, wave: ServerWave, cohort: np.ndarray, numbers: list[int], *versions: Block
) -> tuple[list[Rows], StageReport]:
    """Train each client in `cohort` from the possibly outdated global model that it downloaded.

    `versions` holds the older global models and `numbers` their version numbers. Return the
    clients' uploads and a report of losses, bytes and durations.
    """
    state = worker.state  # It stores the clients' tensors; `shared` has the current global model.
    trainer = worker.trainer(wave.step)
    models = {wave.version: state.shared} | dict(zip(numbers, versions, strict=True))
    versioned_names = list(versions[0]) if versions else []
    messages = []

    def read(ids: np.ndarray) -> Block:
        """Return the clients' state, with the global model that each of them downloaded."""
        bases = wave.bases[np.searchsorted(wave.step.cohort.ids, ids)].tolist()
        downloaded = {
            name: np.concatenate([models[number][name] for number in bases])
            for name in versioned_names
        }
        return state.read(ids) | downloaded

    def send(ids: np.ndarray, block: Block, result: LocalResult) -> None:
        """Upload the results of the clients that trained from `block`, and store their state."""
        result.changed = blocks.arrays(result.changed)
        message = {blocks.LOSS: result.loss}
        # `take_message` removes the uploaded tensors from `changed`; the rest stays on the client.
        for name, value in result.take_message(block).items():
            message[name] = value - block[name] if _is_difference(wave, name) else value
        state.write(as_rows(result.changed, ids))
        messages.append(as_rows(message, ids))

    # For each group of clients, the trainer calls `read`, trains them, and calls `send`.
    trainer.train(cohort, state.row_bytes, read, send)
    return messages, trainer.report


def apply_updates(worker: ClientWorker, wave: ServerWave, *messages: list[Rows]) -> tuple[Any, ...]:
    """Apply asynchronous client updates to the global model, as in FedBuff and FedAsync.

    `wave.buffers` lists groups of clients, and each group causes one server update. The aggregation
    rule sees each client's model as the current global model plus its staleness-weighted update.

    Returns:
        The new global model, logged metrics, and the older models that clients still train from.
    """
    run = worker.context.run
    state = worker.state
    cohort = wave.step.cohort.ids
    received = assemble({}, cohort, [rows for chunks in messages for rows in chunks])
    losses = received.pop(blocks.LOSS)
    report = StageReport()
    models_in_use = []
    for version, ids in enumerate(wave.buffers, start=wave.version):
        positions = np.searchsorted(cohort, ids)
        # The current global model and, for an `Algorithm`, its `server.state` (SERVER)
        current = {name: state.shared[name] for name in (*received, SERVER) if name in state.shared}
        if version in wave.in_use:
            models_in_use.append(current)
        with error_context(f"round {wave.step.round}, aggregation", ids), report.merging():
            models = _rebased_models(wave, received, positions, current, version)
            # The server update then works as in a synchronous round, with equal weights.
            upload = Upload(rows=[as_rows({blocks.LOSS: losses[positions]}, ids)])
            upload.add(run, ids, models, weights=np.full(len(ids), 1 / len(ids)))
            step = wave.step
            if len(wave.buffers) > 1:  # The step must list only the clients of this server update.
                step = uniform_step(step.round, run.data.clients, ids, step.wave)
            new_model, server_report = update_server(worker, step, upload)
        report.notes += server_report.notes
        report.extra_scalars = server_report.extra_scalars
        state.share(new_model)  # This updates `state.shared`.
    return new_model, report, *models_in_use


def _rebased_models(
    wave: ServerWave, received: Block, positions: np.ndarray, current: Block, version: int
) -> Block:
    """Return the `current` global model plus the scaled update of each client at `positions`."""
    models = {}
    for name, values in received.items():
        rows = values[positions]  # This is a copy, so it can be changed in place.
        if name == STALENESS:  # the number of server updates since each client's download
            rows[:] = version - wave.bases[positions]
        elif not name.startswith(UPLOADS):
            if not _is_difference(wave, name):
                rows -= current[name]
            # The rows now hold changes, and `scales` has the clients' staleness weights.
            rows *= _per_row(wave.scales[positions].astype(np.float32), rows)
            rows += current[name]
        models[name] = rows
    return models


def train_peers(
    worker: ClientWorker, step: Step, clients: np.ndarray
) -> tuple[Rows, Rows, StageReport]:
    """Train the active clients among `clients` for one wave of asynchronous gossip.

    A client's model may have been averaged while it was training. It therefore trains from the
    copy under the prefix START, and the resulting change is added to its current model.

    Returns:
        The tensors that the clients send, their other changed state, and training metrics.
    """
    state = worker.state
    trainer = worker.trainer(step)
    messages = []
    private = []

    def read(ids: np.ndarray) -> Block:
        """Return the clients' state, with the models from which their updates started."""
        block = state.read(ids)
        return block | {name: block[f"{START}.{name}"] for name in _names_with_start(block)}

    def send(ids: np.ndarray, start: Block, result: LocalResult) -> None:
        """Add the clients' changes to their current models, and collect the results."""
        changed = blocks.arrays(result.changed)
        result.changed = changed
        needed_names = list({*result.sent, *changed} & set(start))
        current = state.read(ids, needed_names)
        for name in _names_with_start(start):
            if name in changed:
                changed[name] = current[name] + (changed[name] - start[name])
        message = result.take_message(current) | {blocks.LOSS: result.loss}
        messages.append(as_rows(message, ids))
        private.append(as_rows(changed, ids))  # `take_message` has removed what is sent.

    trainer.train(clients, state.row_bytes, read, send)
    # A client that has not changed one of these tensors keeps its stored value.
    names = list(dict.fromkeys(name for rows in private for name in rows))
    other_state = assemble(state.shared, clients, [state.rows(clients, names), *private], names)
    sent = assemble({}, clients, messages)
    return as_rows(sent, clients), as_rows(other_state, clients), trainer.report


def _names_with_start(block: Block) -> list[str]:
    """Return the tensors that have a copy from which the client's running update has started."""
    return [name for name in block if f"{START}.{name}" in block]


def mix_peers(
    worker: ClientWorker, step: Step, receivers: np.ndarray, private: Rows, *messages: Rows
) -> StageReport:
    """Aggregate each receiving client's model with its neighbours' in asynchronous gossip.

    A client that has just finished training starts its next local update from the aggregated model.
    `private` and `messages` are the results of `train_peers` on this worker and on all workers.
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
        after |= worker.aggregate(step, exchange, report)
        for name in _names_with_start(after):
            has_trained = _per_row(step.cohort.at(ids), after[name])
            start_name = f"{START}.{name}"
            after[start_name] = np.where(has_trained, after[name], after[start_name])
        # Store only the receivers' rows. With `dense`, `ids` also has other clients.
        new_state = assemble({}, receivers, [as_rows(after, ids)])
        state.write(as_rows(new_state, receivers))
    return report
