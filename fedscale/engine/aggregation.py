"""Aggregate the clients' models, either on a server or for a group of gossip clients.

The input is an `Exchange`: the senders' messages, and the receivers' own state `before` and `after`
local training. A server counts as a single receiver. State is stored as a `Block`, a dict of arrays
with one row per client, and is processed as a `Payload`, the same dict with tensors.

`aggregate` decides whether the receivers are processed together or one by one.
`_aggregate_together` converts the exchange to a `Near` object, the `neighbourhood`, which is what
the hooks of the run's components receive. `_combine` then calls these hooks and averages the rest.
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
"""A function that is called instead of `_combine`, and gets `_combine` as its third argument.

The engine uses one to run the `aggregate` hook of a method that is an `Algorithm` class.
"""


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
    # In gossip, this function runs once per group of receivers. Values that describe the whole
    # round are reported only by the group with client 0, which also stands for a server.
    if exchange.receivers[0] == 0:
        _report_round_columns(context, step, report)

    # Some hooks need the updates of one receiver at a time (`aggregates_alone`). They are an
    # `Algorithm`'s `aggregate` hook, and transforms that read all updates, such as some attacks.
    has_single_receiver_hook = count != 1 and aggregates_alone(run)
    # The loop below is unnecessary if the `Algorithm` is the only component that acts here
    # (`only_averages`), because `wrapper` then calls its hook for each receiver.
    needs_loop = has_single_receiver_hook and not only_averages(context)
    if not needs_loop:
        return _aggregate_together(context, step, exchange, report, wrapper)

    # `context.dense` is set if a component must see all clients at once. Each receiver then gets
    # the messages of all senders, and otherwise only those of its neighbours.
    results = []
    for row in range(count):
        single = exchange.single(step, row, all_senders=context.dense)
        results.append(_aggregate_together(context, step, single, report, wrapper))
    return _stack_results(results, exchange.after)


def _report_round_columns(context: RunContext, step: Step, report: StageReport) -> None:
    """Add the transforms' values for this round, such as the privacy budget spent, to `report`."""
    # Transforms are the components that act on updates: privacy, attacks and compression. They need
    # the functions of `engine.hooks` to call a user's code. They belong to a lower layer, which may
    # not import the engine, so here and below they get that module as an argument.
    for transform in transforms(context.run):
        columns = transform._round_columns(context.run, step, hooks)
        report.notes.append({name: np.array([value]) for name, value in columns.items()})


def _stack_results(results: list[Block], previous: Block) -> Block:
    """Join the results of single receivers into a block with one row per receiver.

    A result may lack an entry that others have. That receiver then keeps its row of `previous`.
    """
    # One value of each entry provides its shape and dtype.
    examples = {name: value for result in results for name, value in result.items()}
    # An entry that `previous` lacks too is new, and is zero for the receivers that did not set it.
    zeros = {name: np.zeros_like(examples[name]) for name in examples.keys() - previous.keys()}
    defaults = broadcast(previous | zeros, len(results))  # A single row is repeated for everyone.
    stacked = {}
    for name in examples:
        rows = [
            result[name] if name in result else defaults[name][[row]]
            for row, result in enumerate(results)
        ]
        stacked[name] = blocks.stack(rows)
    return stacked


def _aggregation_device(context: RunContext, exchange: Exchange) -> str:
    """Return the device on which an exchange is aggregated.

    The result has to return to main memory, so a GPU is worthwhile only if the aggregation does
    more than compute a weighted mean.
    """
    run = context.run
    rule = run.merge if overrides_hook(run.merge, "merge") else None
    local_update = run.local if run.local and overrides_hook(run.local, "receive") else None
    # These are the components that act during aggregation.
    acting = [part for part in (rule, local_update, run.server, *transforms(run)) if part]
    on_server = exchange.means is not None  # Only a server's exchange has a dict of means.
    # In gossip, only a rule other than the mean justifies a GPU; on a server, any of these does.
    may_use_gpu = rule or (on_server and acting)
    if not may_use_gpu:
        return "cpu"
    size = sum(value.nbytes for value in (exchange.means or exchange.received).values())
    # `device_for` chooses the GPU if all of these components support it and `size` bytes fit.
    return context.device_for([*acting, run.algorithm], size)


def _neighbourhood_of(context: RunContext, step: Step, exchange: Exchange, device: str) -> Near:
    """Return an exchange as the `neighbourhood` argument of hooks, with its tensors on `device`."""
    count = len(exchange.receivers)
    senders = exchange.senders
    # Custom hooks may write in place, so they get copies (`tensors`) instead of views. Both
    # functions repeat an entry that has a single, shared row for all `count` receivers.
    convert = blocks.tensors if has_custom_hooks(context) else blocks.views
    before = convert(exchange.before, device, count)
    # An array that training has not replaced is the same object before and after. Its converted
    # tensor is reused, so that it is moved to the device only once. `convert` accepts the resulting
    # mixture of tensors and arrays.
    after = {
        name: before[name] if value is exchange.before.get(name) else value
        for name, value in exchange.after.items()
    }
    # `view` returns a `Clients` object with the receivers' IDs and data. Their state after training
    # becomes its attribute `payload`.
    clients = context.view(np.asarray(exchange.receivers), convert(after, device, count), step)
    on_server = exchange.means is not None  # Only a server's exchange has a dict of means.
    # `chunked` records that the hooks see only a subset of the clients. `call_hook` then checks
    # that a custom component supports this.
    clients.chunked |= on_server or len(senders) < context.run.data.clients
    received = blocks.views(exchange.received, device, len(senders))
    # `Near` is a subclass of `Clients`. It gets all fields of `clients`, and adds the messages.
    return Near(
        **vars(clients),
        reported=received.pop(blocks.LOSS, None),  # the senders' training losses
        before=before,
        received=received,
        weights=torch.from_numpy(step.mixing.submatrix(exchange.receivers, senders)),
        senders=torch.tensor(senders),
        on_server=on_server,
    )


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
    # With a server, the workers may already have averaged some of the tensors, so that they need
    # not send every client's copy. `blocks.views` converts these arrays to tensors.
    means = Payload()
    for name, mean in blocks.views(exchange.means or {}, device).items():
        means[name] = mean.to(neighbourhood.payload[name].dtype)
    # `neighbourhood.payload` is the receivers' state after training. This shallow copy refers to
    # the same tensors, so it will show any change that a hook makes to them in place.
    trained_state = Payload(neighbourhood.payload)

    transform_state = Payload()
    # Receivers apply the transforms in the reverse of the senders' order. Each transform may
    # replace `neighbourhood.received`, and returns new state for the receivers.
    for transform in reversed(transforms(context.run)):
        transform_state |= transform._before_merge(neighbourhood, hooks)
    merged = wrapper(neighbourhood, means, _combine) if wrapper else _combine(neighbourhood, means)
    merged = merged | transform_state
    report.notes.append(neighbourhood.notes)  # the values that the hooks have logged
    # `asked` names the extra numbers that the hooks have read from the senders, such as their loss.
    # Each counts as traffic.
    report.extra_scalars = len(neighbourhood.asked)

    if neighbourhood.on_server or not has_custom_hooks(context):
        return blocks.arrays(merged)
    # In gossip, a custom hook may have updated the receivers' state in place instead of returning
    # it. The hook worked on copies, so `exchange.after` still has the earlier values. `modified`
    # returns the tensors that differ from those, and they become a part of the result.
    not_returned = {name: value for name, value in trained_state.items() if name not in merged}
    return blocks.modified(not_returned, exchange.after) | blocks.arrays(merged)


def _combine(neighbourhood: Near, means: Payload) -> Payload:
    """Return the receivers' new tensors, computed in the five stages that are numbered below.

    `means` has the tensors that the workers have already averaged for a server.
    """
    run = neighbourhood.run
    step = neighbourhood.step  # the plan of this round

    # 1. The aggregation rule, `run.merge`, returns the tensors that it handles itself. The plain
    # weighted mean does not override the hook, and so leaves all tensors to the next stage.
    merged = Payload()
    if overrides_hook(run.merge, "merge"):
        merged = call_hook(run.merge, "merge", neighbourhood)
    # Stage 4 must not overwrite a buffer that the rule has set. A Byzantine-robust rule, such as
    # the median, only takes the place of the mean, so its results get no such protection.
    is_robust = "robust aggregation" in run.merge.offers
    set_by_rule = set() if is_robust else set(merged)

    # 2. The remaining tensors are averaged, unless the workers have already done so.
    merged |= means
    # With a server, the mixing matrix is a single row that lists the senders' IDs and weights. In
    # gossip, `row` is None. A server that has sampled no client keeps its model.
    server_row = step.mixing.row
    has_no_senders = server_row is not None and not len(server_row.ids)
    for name, values in neighbourhood.received.items():
        if name in merged:
            continue
        if has_no_senders:
            merged[name] = neighbourhood.before[name]
        else:
            merged[name] = weighted_mean(name, step, neighbourhood.weights, values)

    # 3. The transforms act on the aggregate. For example, privacy adds the server's noise.
    for transform in reversed(transforms(run)):
        merged |= transform._after_merge(neighbourhood, merged, hooks)

    # 4. Normally, clients train and then send their models. With the order "combine", they have
    # sent their models from before training, so their own training must still be added.
    if step.order == "combine":
        _add_local_updates(neighbourhood, merged, set_by_rule)

    # 5. The local update rule (`run.local`) and the server optimizer (`run.server`) may change the
    # aggregate.
    if run.local is not None and overrides_hook(run.local, "receive"):
        merged |= call_hook(run.local, "receive", neighbourhood, merged)
    if run.server is not None and step.train:
        # `chunked` makes `call_hook` check that a custom component can work on a subset of the
        # clients. That check is switched off here, because this hook gets only the aggregate.
        neighbourhood.chunked = False
        merged |= call_hook(run.server, "apply", neighbourhood, neighbourhood.before, merged)
    return merged


def _add_local_updates(neighbourhood: Near, merged: Payload, set_by_rule: set[str]) -> None:
    """Add each receiver's own update to `merged`, the mix of the models from before training.

    The buffers named in `set_by_rule` keep the values that the aggregation rule has given them.
    """
    for name in neighbourhood.received:
        if not name.startswith(BUFFERS):
            # `payload` is the receivers' state after training.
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
    # `Mean`, the default aggregation rule, has two ways to compute `weights @ values`. `_mix` is a
    # matrix product, and `_mix_rows` adds the senders' rows one at a time. `mixes_by_row` permits
    # the latter only in gossip among few neighbours that exchange models several times per round.
    if is_large and not values.is_cuda and mixes_by_row(step):
        return Mean._mix_rows(weights, values)
    return Mean._mix(name, weights, values)
