"""Simulate what happens to the clients' updates between local training and aggregation.

The updates pass through the run's transforms, which are its privacy, compression and attack
components. Their bytes are then counted, for the results and for the simulated time.
"""

from __future__ import annotations

from functools import partial

import numpy as np

from fedscale.algorithms.runtime.entries import UPLOADS
from fedscale.config import RunConfig
from fedscale.core.steps.step import Step
from fedscale.engine import blocks
from fedscale.engine.context import RunContext
from fedscale.engine.hooks import calls
from fedscale.engine.rounds.local_result import LocalResult, check_finite, detached
from fedscale.engine.rounds.traffic import Traffic, download_bytes
from fedscale.engine.rows import StageReport
from fedscale.store.checkpoints.state import Block, broadcast
from fedscale.updates.transform import Outgoing, is_faulty, transforms


def send_updates(
    context: RunContext,
    step: Step,
    ids: np.ndarray,
    block: Block,
    result: LocalResult,
    report: StageReport,
) -> None:
    """Pass the updates in `result` through the run's transforms, and record their cost.

    Args:
        context: the run's configuration, model and data.
        step: the plan of the round.
        ids: the IDs of a group of clients.
        block: their parameters and state before training, as arrays by name.
        result: the outcome of their training. The transformed tensors replace those in it.
        report: collects their traffic, losses and logged metrics.
    """
    config = context.run
    # 1. Select the model tensors that the clients upload, and transform them. An algorithm's
    # other uploads have names that start with `UPLOADS`, and `result.extra_bytes` counts them.
    model_names = [name for name in result.sent if not name.startswith(UPLOADS)]
    uploaded_names = [name for name in model_names if name not in result.withheld]
    outgoing = None
    if transforms(config):
        outgoing = _apply_transforms(context, step, ids, block, result, uploaded_names)

    # 2. Count the bytes in both directions. `broadcast` gives every tensor one row per client.
    after = broadcast(block | result.changed, len(ids))
    bytes_from_server = result.download
    if bytes_from_server is None:  # Each client has received the global model.
        downloaded_names = [name for name in model_names if name not in result.not_downloaded]
        bytes_from_server = download_bytes(config, step, after, downloaded_names)
    # `Traffic.of` computes the size of each client's message, and the totals of the group.
    traffic = Traffic.of(
        config,
        step,
        ids=ids,
        block=after,
        sent=uploaded_names,
        outgoing=outgoing,  # It has the encoded size if the updates were compressed.
        extra=result.extra_bytes,
        model=bytes_from_server,
        links=result.links,
    )
    report.add_traffic(traffic)
    if result.counted:
        declared_sent_bytes, declared_received_bytes = result.counted
        report.bytes_sent += declared_sent_bytes
        report.bytes_downloaded += declared_received_bytes

    # 3. Record the optimizer steps, the losses and the logged metrics.
    report.gradient_steps += result.steps
    is_honest = ~is_faulty(config, ids)  # The losses of Byzantine clients are not reported.
    report.losses.append(result.loss[is_honest])
    report.notes.append(result.notes)

    # 4. If a client has chosen its own receivers, list its messages as (sender, receiver,
    # bytes). For a listed sender, they replace the messages that the mixing matrix implies.
    simulates_time = config.devices is not None
    if result.links is not None:
        sender = ids[0]  # A result with `links` belongs to a single client.
        # An empty message to itself lists the client even if it has chosen to send to nobody.
        report.links.append((sender, sender, 0))
        # The individual messages are needed only to simulate how long they take.
        if simulates_time and traffic.by_link is not None:
            for receiver, num_bytes in zip(result.links.receivers, traffic.by_link, strict=True):
                report.links.append((sender, receiver, num_bytes))
    if simulates_time:
        _record_workload(config, step, ids, result, traffic, report)


def _apply_transforms(
    context: RunContext,
    step: Step,
    ids: np.ndarray,
    block: Block,
    result: LocalResult,
    uploaded_names: list[str],
) -> Outgoing:
    """Pass the tensors `uploaded_names` through the run's transforms, and update `result`.

    The returned `Outgoing` is the object on which the transforms have worked. It records the
    tensors that they changed, and the size of any encoding.
    """
    # A client's update is the difference between its tensors `after` and `before` training.
    # `blocks.views` returns arrays as tensors on the given device, with one row per client. It
    # avoids copies, so the tensors must not be modified.
    before = blocks.views(block | result.start, context.update_device, len(ids))
    after = blocks.views({**before, **result.changed}, context.update_device, len(ids))
    outgoing = Outgoing(
        clients=context.view(ids, after, step),
        before=before,
        after=after,
        sent=uploaded_names,
        # A transform may call `sent_in(other_step)` to learn which tensors another round sends.
        sent_in=partial(context.sent_entries, entries=after),
        # Transforms call a user's code through the module `engine.hooks.calls`. They belong to a
        # lower layer that may not import the engine, so the module is passed to them.
        hooks=calls,
        cache=context.cache,  # values that the transforms keep for the whole run
        warnings=context.warnings,
        altered=np.zeros(len(ids), bool),  # Transforms mark the clients that they alter.
    )
    # The senders apply the transforms in order, and the receivers apply their side of each
    # transform in reverse order.
    for transform in transforms(context.run):
        transform._on_send(outgoing)
    for transform in reversed(transforms(context.run)):
        transform._on_arrival(outgoing)
    if result.on_transformed is not None:
        result.on_transformed(outgoing)

    changed = detached(outgoing.changed)
    result.changed |= changed
    skip_loss = np.ones(len(ids), bool)  # The losses have already been checked.
    check_finite(context.run, step, ids, result.loss, skip_loss, changed)
    return outgoing


def _record_workload(
    config: RunConfig,
    step: Step,
    ids: np.ndarray,
    result: LocalResult,
    traffic: Traffic,
    report: StageReport,
) -> None:
    """Record the clients' computation and traffic, from which their times are simulated."""
    upload_bytes = traffic.message  # from each client to one receiver
    server_bytes = traffic.model  # from a server to each client
    if result.counted:  # Such a result belongs to a single client, which is `ids[0]`.
        declared_sent_bytes, declared_received_bytes = result.counted
        if config.regime.server:
            upload_bytes = upload_bytes + declared_sent_bytes
            server_bytes = server_bytes + declared_received_bytes
        else:
            # Without a server, `upload_bytes` is counted once per neighbour, but the declared bytes
            # are sent only once. They are therefore recorded in `delays`, the list of further
            # work that takes time after the exchange of messages.
            flops = 0
            report.delays.append((ids[0], declared_sent_bytes, declared_received_bytes, flops))
    training_loops = np.full(len(ids), result.fits)
    work = np.stack([ids, training_loops, upload_bytes, server_bytes])  # The shape is (4, clients).
    is_sampled = step.cohort.at(ids)  # `cohort` is the sparse mask of the sampled clients.
    report.work.append(work[:, is_sampled])
