"""Aggregate the clients' models, either on a server or for a group of gossip clients.

An `Exchange` holds the senders' messages and the receivers' tensors `before` and `after` local
training. Hooks see it as a `Near` object, the `neighbourhood`, whose `payload` is the state after
training. A `Block` is a dict of arrays and a `Payload` a dict of tensors, each with a row per
client. `step` is the plan of the round, `run.merge` the aggregation rule, and the transforms are
the components that act on updates: privacy, compression and attacks.

`aggregate` decides whether the receivers are processed together or one by one.
`_aggregate_together` converts their arrays to tensors and back, and `_combine` does the arithmetic.
"""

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
"""Maps (neighbourhood, tensors that are already averaged) to the receivers' new tensors."""
Wrapper = Callable[[Near, Payload, Combine], Payload]
"""Takes the place of a `Combine`, which it may call, as an algorithm's own `aggregate` does."""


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
    run = context.run
    count = len(exchange.receivers)
    if exchange.receivers[0] == 0:  # Only one group of receivers reports the round's columns.
        for transform in transforms(run):
            columns = transform._round_columns(run, step, hooks)
            report.notes.append({name: np.array([value]) for name, value in columns.items()})
    # Receivers are processed one by one only if a hook needs a single receiver's updates
    # (`aggregates_alone`), and the run's algorithm does not separate them itself (`only_averages`).
    can_aggregate_together = count == 1 or not aggregates_alone(run) or only_averages(context)
    if can_aggregate_together:
        return _aggregate_together(context, step, exchange, report, wrapper)

    results = []
    for place in range(count):
        single = exchange.single(step, place, all_senders=context.dense)
        results.append(_aggregate_together(context, step, single, report, wrapper))
    return _stack_results(results, exchange.after)


def _stack_results(results: list[Block], unchanged: Block) -> Block:
    """Join the results of single receivers; one that lacks an entry keeps its `unchanged` row."""
    # One value of each entry provides its shape and dtype.
    examples = {name: value for result in results for name, value in result.items()}
    # As in the client store, an entry is zero for the clients that have never had it.
    zeros = {name: np.zeros_like(examples[name]) for name in examples.keys() - unchanged.keys()}
    unchanged = broadcast(unchanged | zeros, len(results))
    stacked = {}
    for name in examples:
        rows = [
            result[name] if name in result else unchanged[name][[place]]
            for place, result in enumerate(results)
        ]
        stacked[name] = blocks.stack(rows)
    return stacked


def _aggregate_together(
    context: RunContext,
    step: Step,
    exchange: Exchange,
    report: StageReport,
    wrapper: Wrapper | None,
) -> Block:
    """Aggregate for all receivers of an exchange in one call of each hook."""
    device = _aggregation_device(context, exchange)
    neighbourhood = _neighbourhood_of(context, step, exchange, device)
    # With a server, the workers may already have averaged some of the tensors.
    means = Payload()
    for name, mean in blocks.views(exchange.means or {}, device).items():
        means[name] = mean.to(neighbourhood.payload[name].dtype)
    receivers_state = Payload(neighbourhood.payload)  # a new dict with the same tensors

    transform_state = Payload()
    # Receivers apply the transforms in the reverse of the senders' order. Each transform may
    # replace `neighbourhood.received`, and returns new state for the receivers.
    for transform in reversed(transforms(context.run)):
        transform_state |= transform._before_merge(neighbourhood, hooks)
    merged = wrapper(neighbourhood, means, _combine) if wrapper else _combine(neighbourhood, means)
    merged = merged | transform_state
    report.notes.append(neighbourhood.notes)  # the values that the hooks have logged
    # A number that a hook has `asked` for, such as the senders' loss, counts as traffic.
    report.extra_scalars = len(neighbourhood.asked)

    if neighbourhood.on_server or not has_custom_hooks(context):
        return blocks.arrays(merged)
    # A custom hook may have updated the receivers' state in place instead of returning it.
    others = {name: value for name, value in receivers_state.items() if name not in merged}
    return blocks.modified(others, exchange.after) | blocks.arrays(merged)


def _combine(neighbourhood: Near, means: Payload) -> Payload:
    """Apply the aggregation rule, the transforms, the `receive` hook and the server optimizer."""
    run = neighbourhood.run
    step = neighbourhood.step
    merged = Payload()
    if overrides_hook(run.merge, "merge"):
        merged = call_hook(run.merge, "merge", neighbourhood)
    # `_add_local_updates` keeps the buffers that the rule has set, unless the rule is a robust one.
    set_by_rule = set() if "robust aggregation" in run.merge.offers else set(merged)

    # Whatever the rule leaves out is averaged.
    merged |= means
    # `mixing.row` has a server's weights, and is None in gossip.
    has_no_senders = step.mixing.row is not None and not len(step.mixing.row.ids)
    for name, values in neighbourhood.received.items():
        if name in merged:
            continue
        if has_no_senders:
            merged[name] = neighbourhood.before[name]
        else:
            merged[name] = weighted_mean(name, step, neighbourhood.weights, values)

    for transform in reversed(transforms(run)):
        merged |= transform._after_merge(neighbourhood, merged, hooks)
    # In combine-then-adapt steps, the clients have sent their models from before training.
    if step.order == "combine":
        _add_local_updates(neighbourhood, merged, set_by_rule)

    # `run.local` is the local update rule, and `run.server` the server optimizer.
    if run.local is not None and overrides_hook(run.local, "receive"):
        merged |= call_hook(run.local, "receive", neighbourhood, merged)
    if run.server is not None and step.train:
        # A server optimizer never depends on how the clients are divided into chunks.
        neighbourhood.chunked = False
        merged |= call_hook(run.server, "apply", neighbourhood, neighbourhood.before, merged)
    return merged


def _add_local_updates(neighbourhood: Near, merged: Payload, set_by_rule: set[str]) -> None:
    """Add each receiver's own update to `merged`, the mix of the models from before training."""
    for name in neighbourhood.received:
        if not name.startswith(BUFFERS):
            update = neighbourhood.payload[name] - neighbourhood.before[name]
            merged[name] = merged[name] + update
        elif neighbourhood.step.train and name not in set_by_rule:
            # A buffer, such as BatchNorm's running variance, keeps its local value, because the
            # mean plus the local change could be negative.
            merged[name] = neighbourhood.payload[name]


def weighted_mean(
    name: str, step: Step, weights: torch.Tensor, values: torch.Tensor
) -> torch.Tensor:
    """Return the receivers' means of the senders' `values`; `weights` has a row per receiver."""
    is_large = values.dtype == torch.float32 and values.shape[1:].numel() >= MIN_ROW_VALUES
    # `mixes_by_row` holds for a round with several exchanges among few neighbours.
    if is_large and not values.is_cuda and mixes_by_row(step):
        return Mean._mix_rows(weights, values)  # This adds the senders' rows one at a time.
    return Mean._mix(name, weights, values)  # This is a matrix product.


def _aggregation_device(context: RunContext, exchange: Exchange) -> str:
    """Return the device on which an exchange is aggregated.

    The result is stored in main memory, so a GPU is used only for more than a weighted mean.
    """
    run = context.run
    # `parts` has the components that act during aggregation, and None for each that does not.
    rule = run.merge if overrides_hook(run.merge, "merge") else None
    local_update = run.local if run.local and overrides_hook(run.local, "receive") else None
    parts = [rule, local_update, run.server, *transforms(run)]
    on_server = exchange.means is not None
    # In gossip, only a rule other than the mean justifies a GPU; on a server, any component does.
    may_use_gpu = rule or (on_server and any(parts))
    if not may_use_gpu:
        return "cpu"
    size = sum(value.nbytes for value in (exchange.means or exchange.received).values())
    # The GPU is chosen if all of these components support it and the updates fit.
    return context.device_for([*parts, run.algorithm], size)


def _neighbourhood_of(context: RunContext, step: Step, exchange: Exchange, device: str) -> Near:
    """Return an exchange as the `neighbourhood` argument of hooks, with its tensors on `device`."""
    count = len(exchange.receivers)
    senders = exchange.senders
    # Custom hooks may write in place, so they get copies (`tensors`) instead of views.
    convert = blocks.tensors if has_custom_hooks(context) else blocks.views
    before = convert(exchange.before, device, count)
    # An array that training has not replaced is moved to the device only once.
    after = {
        name: before[name] if value is exchange.before.get(name) else value
        for name, value in exchange.after.items()
    }
    clients = context.view(np.asarray(exchange.receivers), convert(after, device, count), step)
    on_server = exchange.means is not None
    # `chunked` records that the hook sees only a subset of the clients.
    clients.chunked |= on_server or len(senders) < context.run.data.clients
    received = blocks.views(exchange.received, device, len(senders))
    return Near(
        **vars(clients),
        reported=received.pop(blocks.LOSS, None),  # the senders' training losses
        before=before,
        received=received,
        weights=torch.from_numpy(step.mixing.submatrix(exchange.receivers, senders)),
        senders=torch.tensor(senders),
        on_server=on_server,
    )
