"""Worker methods that train and aggregate clients in asynchronous protocols.

Each call handles one wave: a batch of client updates that do not depend on each other.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from fedscale.engine import blocks
from fedscale.engine.aggregation import Exchange, Upload, aggregate, needs_all_messages
from fedscale.engine.errors import error_context
from fedscale.engine.rows import StageReport
from fedscale.engine.training import LocalTrainer
from fedscale.payload import BUFFERS
from fedscale.records.state import Block, Rows, as_rows, assemble
from fedscale.regimes.asynchronous import START, FedAsync
from fedscale.steps.step import Step
from fedscale.steps.waves import ServerWave, uniform_step


def _per_row(values: np.ndarray, like: np.ndarray) -> np.ndarray:
    return values.reshape(-1, *[1] * (like.ndim - 1))


def _sends_difference(worker: Any, name: str) -> bool:
    """Return whether clients upload the change in tensor `name` instead of its new value.

    FedAsync always uploads values. Buffers are also uploaded as values, because adding a stale
    change could make a BatchNorm running variance negative.
    """
    return not isinstance(worker.context.run.regime, FedAsync) and not name.startswith(BUFFERS)


def train_stale(
    worker: Any, wave: ServerWave, cohort: np.ndarray, numbers: list[int], *versions: Block
) -> tuple[list[Rows], StageReport]:
    """Train each client in `cohort` from the possibly outdated global model that it downloaded.

    `wave` describes this batch of asynchronous updates. `versions` holds the older global models
    and `numbers` their version numbers. Return the clients' uploads and a report of losses, bytes
    and durations.
    """
    state, trainer, messages = worker.state, LocalTrainer(worker.context, wave.step), []
    models = {wave.version: state.shared, **dict(zip(numbers, versions, strict=True))}
    for ids in worker.context.chunks(cohort, state.row_bytes):
        bases, block = wave.bases[np.searchsorted(wave.step.cohort.ids, ids)], state.read(ids)
        for name in versions[0] if versions else ():
            block[name] = np.concatenate([models[base][name] for base in bases.tolist()])
        result = trainer.run(ids, block)
        message = {blocks.LOSS: result.loss}
        for name in result.sent:
            value = result.changed.pop(name, block[name])
            message[name] = value - block[name] if _sends_difference(worker, name) else value
        state.write(as_rows(result.changed, ids))
        messages.append(as_rows(message, ids))
    return messages, trainer.report


def apply_updates(worker: Any, wave: ServerWave, *messages: list[Rows]) -> tuple[Any, ...]:
    """Apply asynchronous client updates to the global model, as in FedBuff and FedAsync.

    `wave.buffers` lists groups of clients, and each group causes one server update. The aggregation
    rule sees each client's model as the current global model plus its staleness-weighted update.

    Returns:
        The new global model, logged metrics, and the older models that clients still train from.
    """
    run, state, cohort = worker.context.run, worker.state, wave.step.cohort.ids
    received = assemble({}, cohort, [rows for each in messages for rows in each])
    losses, report, replaced = received.pop(blocks.LOSS), StageReport(), []
    for version, ids in enumerate(wave.buffers, wave.version):
        positions, models = np.searchsorted(cohort, ids), {}
        current = {name: state.shared[name] for name in received}
        replaced += [current] * (version in wave.in_use)
        with error_context(f"round {wave.step.round}, aggregation", ids), report.merging():
            for name, values in received.items():
                update = values[positions]
                if not _sends_difference(worker, name):
                    update -= current[name]
                update *= _per_row(wave.scales[positions].astype(np.float32), update)
                models[name] = np.add(update, current[name], out=update)
            upload = Upload(rows=[as_rows({blocks.LOSS: losses[positions]}, ids)])
            if needs_all_messages(run):
                upload.rows.append(as_rows(models, ids))
            else:
                upload.accumulate(models, np.full(len(ids), 1 / len(ids)))
            step = wave.step
            if len(wave.buffers) > 1:
                step = uniform_step(step.round, run.data.clients, ids, step.wave)
            shared, statistics = worker.aggregate(step, upload)
        report.notes += statistics.notes
        report.extra_scalars = statistics.extra_scalars
        state.share(shared)
    return shared, report, *replaced


def train_peers(worker: Any, step: Step, clients: np.ndarray) -> tuple[Rows, Rows, StageReport]:
    """Train the active clients among `clients` for one batch of asynchronous gossip exchanges.

    An update that started from an older model is added to the client's current model.

    Returns:
        The tensors that the clients send, their other changed state, and training metrics.
    """
    context, trainer = worker.context, LocalTrainer(worker.context, step)
    messages, private = [], []
    for ids in context.chunks(clients, worker.state.row_bytes):
        block = worker.state.read(ids)
        start = {k: block[f"{START}.{k}"] for k in block if f"{START}.{k}" in block}
        result = trainer.run(ids, block | start)
        changed = result.changed
        for name in start.keys() & changed.keys():
            changed[name] = block[name] + (changed[name] - start[name])
        message = {name: changed.pop(name, block[name]) for name in result.sent}
        messages.append(as_rows(message | {blocks.LOSS: result.loss}, ids))
        private.append(as_rows(changed, ids))
    sent, kept = (as_rows(assemble({}, clients, rows), clients) for rows in (messages, private))
    return sent, kept, trainer.report


def mix_peers(
    worker: Any, step: Step, receivers: np.ndarray, private: Rows, *messages: Rows
) -> StageReport:
    """Aggregate each receiving client's model with its neighbours' in asynchronous gossip.

    A client that has just finished training starts its next local update from the aggregated model.
    """
    context, state, report = worker.context, worker.state, StageReport()
    ids, senders = receivers, step.mixing.neighbourhood(receivers)
    if context.dense:
        ids, senders = context.ids, np.arange(step.cohort.size)
    with error_context(f"round {step.round}, aggregation", ids), report.merging():
        before = state.read(ids)
        after = before | assemble({}, ids, [private, *messages])
        del after[blocks.LOSS]
        exchange = Exchange(ids, senders, before, after, assemble({}, senders, messages))
        after |= aggregate(context, step, exchange, report)
        for name in [name for name in after if f"{START}.{name}" in after]:
            trained = _per_row(step.cohort.at(ids), after[name])
            after[f"{START}.{name}"] = np.where(trained, after[name], after[f"{START}.{name}"])
        state.write(as_rows(assemble({}, receivers, [as_rows(after, ids)]), receivers))
    return report
