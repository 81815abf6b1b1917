"""Aggregate the clients' models, either on a server or for a group of gossip clients."""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import torch

from fedscale.engine import blocks, hooks
from fedscale.engine._exchange import (
    Exchange,
    aggregates_alone,
    has_custom_hooks,
    mixes_by_row,
    only_averages,
)
from fedscale.engine.context import RunContext
from fedscale.engine.hooks import call_hook
from fedscale.engine.rows import StageReport
from fedscale.local.clients import Near
from fedscale.merge.mean import Mean
from fedscale.part import overrides_hook
from fedscale.payload import BUFFERS, Payload
from fedscale.records.state import Block, broadcast
from fedscale.steps.step import Step
from fedscale.updates._transform import transforms

MIN_ROW_VALUES = 2**13
"""For tensors this large, adding a few senders' rows beats a matrix product."""

Combine = Callable[[Near, Payload], Payload]
"""Computes the receivers' new tensors from their messages and those that are already averaged."""
Wrapper = Callable[[Near, Payload, Combine], Payload]
"""Takes the place of a `Combine`, which it may call."""


def aggregate(
    context: RunContext,
    step: Step,
    exchange: Exchange,
    report: StageReport,
    wrapper: Wrapper | None = None,
) -> Block:
    """Aggregate the received models into a new model for each receiving client or the server.

    Returns:
        The receivers' new parameters and state, by name. Logged values are added to `report`.
    """
    run, count = context.run, len(exchange.receivers)
    for transform in transforms(run) if exchange.receivers[0] == 0 else ():
        columns = transform._round_columns(run, step, hooks)
        report.notes.append({name: np.array([value]) for name, value in columns.items()})
    if count == 1 or not aggregates_alone(run) or only_averages(context):
        return _aggregate(context, step, exchange, report, wrapper)
    singles = (exchange.single(step, place, context.dense) for place in range(count))
    results = [_aggregate(context, step, single, report, wrapper) for single in singles]
    new = {name: value for each in results for name, value in each.items()}
    # As in the client store, an entry is zero for the clients that have never had it.
    missing = {name: np.zeros_like(new[name]) for name in new.keys() - exchange.after.keys()}
    after = broadcast(exchange.after | missing, count)
    return {
        name: blocks.stack(
            [
                each[name] if name in each else after[name][[place]]
                for place, each in enumerate(results)
            ]
        )
        for name in new
    }


def _aggregate(
    context: RunContext,
    step: Step,
    exchange: Exchange,
    report: StageReport,
    wrapper: Wrapper | None,
) -> Block:
    device = _device(context, exchange)
    neighbourhood, means = (
        _near(context, step, exchange, device),
        blocks.views(exchange.means or {}, device),
    )
    means = Payload(
        {name: mean.to(neighbourhood.payload[name].dtype) for name, mean in means.items()}
    )
    state, kept = Payload(neighbourhood.payload), Payload()
    for transform in reversed(transforms(context.run)):
        kept |= transform._before_merge(neighbourhood, hooks)
    merged = (
        wrapper(neighbourhood, means, _combine) if wrapper else _combine(neighbourhood, means)
    ) | kept
    report.notes.append(neighbourhood.notes)
    report.extra_scalars = len(neighbourhood.asked)
    if neighbourhood.on_server or not has_custom_hooks(context):
        return blocks.arrays(merged)
    # A custom hook may have updated the receivers' state in place instead of returning it.
    others = {name: value for name, value in state.items() if name not in merged}
    return blocks.modified(others, exchange.after) | blocks.arrays(merged)


def _combine(neighbourhood: Near, means: Payload) -> Payload:
    """Apply the aggregation rule, the transforms, the `receive` hook and the server optimizer."""
    run, step = neighbourhood.run, neighbourhood.step
    merged = (
        call_hook(run.merge, "merge", neighbourhood)
        if overrides_hook(run.merge, "merge")
        else Payload()
    )
    by_rule = set() if "robust aggregation" in run.merge.offers else {*merged}
    merged |= means
    nobody = step.mixing.row is not None and not len(step.mixing.row.ids)
    for name, value in neighbourhood.received.items():
        if name not in merged:
            merged[name] = (
                neighbourhood.before[name]
                if nobody
                else weighted_mean(name, step, neighbourhood.weights, value)
            )
    for transform in reversed(transforms(run)):
        merged |= transform._after_merge(neighbourhood, merged, hooks)
    if step.order == "combine":
        for name in neighbourhood.received:
            if not name.startswith(BUFFERS):
                merged[name] = merged[name] + (
                    neighbourhood.payload[name] - neighbourhood.before[name]
                )
            elif step.train and name not in by_rule:
                # Keep the local estimate: mean plus change could be a negative variance.
                merged[name] = neighbourhood.payload[name]
    if run.local is not None and overrides_hook(run.local, "receive"):
        merged |= call_hook(run.local, "receive", neighbourhood, merged)
    if run.server is not None and step.train:
        neighbourhood.chunked = False  # A server optimizer never depends on the layout.
        merged |= call_hook(run.server, "apply", neighbourhood, neighbourhood.before, merged)
    return merged


def weighted_mean(
    name: str, step: Step, weights: torch.Tensor, values: torch.Tensor
) -> torch.Tensor:
    """Return the receivers' means of the senders' `values`; `weights` has a row per receiver."""
    is_large = values.dtype == torch.float32 and values.shape[1:].numel() >= MIN_ROW_VALUES
    if is_large and not values.is_cuda and mixes_by_row(step):
        return Mean._mix_rows(weights, values)
    return Mean._mix(name, weights, values)


def _device(context: RunContext, exchange: Exchange) -> str:
    """Return the device on which an exchange is aggregated.

    The result is stored in main memory, so a GPU is used only for more than a weighted mean.
    """
    run = context.run
    rule = run.merge if overrides_hook(run.merge, "merge") else None
    receiver = run.local if run.local and overrides_hook(run.local, "receive") else None
    parts = [rule, receiver, run.server, *transforms(run)]
    if not (rule or (exchange.means is not None and any(parts))):
        return "cpu"
    size = sum(value.nbytes for value in (exchange.means or exchange.received).values())
    return context.device_for([*parts, run.algorithm], size)


def _near(context: RunContext, step: Step, exchange: Exchange, device: str) -> Near:
    count, senders = len(exchange.receivers), exchange.senders
    # Custom hooks may write in place.
    convert = blocks.tensors if has_custom_hooks(context) else blocks.views
    before = convert(exchange.before, device, count)
    after = {k: before[k] if v is exchange.before.get(k) else v for k, v in exchange.after.items()}
    clients = context.view(np.asarray(exchange.receivers), convert(after, device, count), step)
    on_server = exchange.means is not None
    clients.chunked |= on_server or len(senders) < context.run.data.clients
    received = blocks.views(exchange.received, device, len(senders))
    return Near(
        **vars(clients),
        reported=received.pop(blocks.LOSS, None),
        before=before,
        received=received,
        weights=torch.from_numpy(step.mixing.submatrix(exchange.receivers, senders)),
        senders=torch.tensor(senders),
        on_server=on_server,
    )
