"""Aggregate the clients' models, either on a server or for a group of gossip clients.

The input is an `Exchange`, which has the senders' messages and the receivers' own state before and
after local training. A server counts as a single receiver.

The work has three levels:

- `aggregate` decides whether the receivers are processed together or one by one.
- `_aggregate_together` converts the stored entries to tensors on the device that aggregates.
- `_combine` computes the new models. It calls the hooks of the run's components, such as the
  `merge` method of the aggregation rule, and averages the tensors that no hook has handled.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import cache, partial

import numpy as np
import torch

from fedscale.core.containers.mappings import without
from fedscale.core.part import overrides_hook
from fedscale.core.payload import BUFFERS, Payload
from fedscale.core.steps.step import Step
from fedscale.engine import blocks
from fedscale.engine.blocks import Entries
from fedscale.engine.context import RunContext
from fedscale.engine.hooks import calls
from fedscale.engine.hooks.calls import call_hook
from fedscale.engine.rounds.exchange import (
    Exchange,
    aggregates_alone,
    has_custom_hooks,
    mixes_by_row,
    only_averages,
)
from fedscale.engine.rows import StageReport
from fedscale.local.clients import Near
from fedscale.merge.mean import Mean
from fedscale.models.tf32 import tf32_scope
from fedscale.store.checkpoints.state import Block, broadcast
from fedscale.updates.transform import transforms

MIN_ROW_VALUES = 2**13
"""For tensors this large, adding a few senders' rows beats a matrix product."""

# A `Payload` is a dict of named tensors with one row per client. A `Near` object, always called
# `neighbourhood`, holds the inputs of an aggregation in the form in which hooks receive them.
Combine = Callable[[Near, Payload], Payload]
"""The type of `_combine`, which returns the receivers' new tensors."""
Wrapper = Callable[[Near, Payload, Combine], Payload]
"""A function that is called in place of `_combine`, and gets `_combine` as a third argument.

A method that is written as an `Algorithm` class needs a wrapper. The wrapper calls the algorithm's
`aggregate` hook, and uses `_combine` whenever that hook calls `super().aggregate()`.
"""


def aggregate(
    context: RunContext,
    step: Step,
    exchange: Exchange,
    report: StageReport,
    wrapper: Wrapper | None = None,
) -> Entries:
    """Aggregate the received models into a new model for each receiving client or the server.

    Returns:
        The receivers' new parameters and state with one row per receiver, as NumPy arrays or as
        tensors on the GPU. Logged values are added to `report`.
    """
    run = context.run
    num_receivers = len(exchange.receivers)
    # In gossip, this function runs once per group of receivers. Values that describe the whole
    # round are reported only by the group with client 0, which also stands for a server.
    if exchange.receivers[0] == 0:
        _report_round_columns(context, step, report)

    # Usually, one call serves all receivers. Some hooks take the updates of one receiver at a time
    # instead, such as an `Algorithm`'s `aggregate` and those of some attacks. If the `Algorithm` is
    # the only component that does more than average, its `wrapper` loops over the receivers itself.
    needs_call_per_receiver = (
        num_receivers != 1 and aggregates_alone(run) and not only_averages(context)
    )
    if not needs_call_per_receiver:
        return _aggregate_together(context, step, exchange, report, wrapper)

    # In the remaining runs, each receiver gets an exchange of its own with its neighbours'
    # messages. If a component must see all clients at once (`context.dense`), that exchange has the
    # messages of all senders.
    exchange = exchange.in_main_memory()
    results = []
    for position in range(num_receivers):
        single = exchange.single(step, position, all_senders=context.dense)
        results.append(blocks.arrays(_aggregate_together(context, step, single, report, wrapper)))
    return _stack_results(results, exchange.after)


def _report_round_columns(context: RunContext, step: Step, report: StageReport) -> None:
    """Add the transforms' values for this round, such as the privacy budget spent, to `report`."""
    # Transforms are the components that act on updates: privacy, attacks and compression. They need
    # the functions of `engine.hooks.calls` to call a user's code. They belong to a lower layer,
    # which may not import the engine, so here and below they get that module as an argument.
    for transform in transforms(context.run):
        columns = transform._round_columns(context.run, step, calls)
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
    """Return the device on which an exchange is aggregated: the GPU, if all components allow it."""
    if context.device == "cpu":
        return "cpu"
    run = context.run
    # Four kinds of component may do more than average: the aggregation rule, the local update rule
    # in its `receive` hook, the server optimizer (`run.server`) and the transforms.
    rule = run.merge if overrides_hook(run.merge, "merge") else None
    local_update = run.local if run.local and overrides_hook(run.local, "receive") else None
    acting_components = [rule, local_update, run.server, *transforms(run)]
    # A server's exchange has a dict `means` with the tensors that the workers have averaged in
    # advance. In gossip, that attribute is None.
    input_bytes = sum(value.nbytes for value in (exchange.means or exchange.received).values())
    return context.device_for(acting_components, input_bytes)


def _neighbourhood_of(context: RunContext, step: Step, exchange: Exchange, device: str) -> Near:
    """Return an exchange as the `neighbourhood` argument of hooks, with its tensors on `device`."""
    num_receivers = len(exchange.receivers)
    senders = exchange.senders
    # `blocks.tensors` copies arrays to tensors, whereas `blocks.views` may share their memory.
    # Custom hooks may write in place, so they get copies. If all receivers share an array, it has a
    # single row, which both functions repeat for every receiver.
    to_tensors = blocks.tensors if has_custom_hooks(context) else blocks.views
    before = to_tensors(exchange.before, device, num_receivers)

    # An array that training has not replaced is the same object in `exchange.before` and
    # `exchange.after`. It is already on the device as a tensor of `before`, so that tensor is used.
    partly_converted = {
        name: before[name] if value is exchange.before.get(name) else value
        for name, value in exchange.after.items()
    }
    after = to_tensors(partly_converted, device, num_receivers)
    # `view` returns a `Clients` object with the receivers' IDs and data. It stores `after` in its
    # attribute `payload`, so `neighbourhood.payload` is always the state after training.
    clients = context.view(np.asarray(exchange.receivers), after, step)

    # A hook also sees only some of the clients on a server, which is a single receiver, and if some
    # clients are not senders.
    on_server = exchange.means is not None
    lacks_senders = len(senders) < context.run.data.clients
    clients.chunked = clients.chunked or on_server or lacks_senders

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
) -> Entries:
    """Aggregate for all receivers of an exchange in one call of each hook."""
    device = _aggregation_device(context, exchange)
    neighbourhood = _neighbourhood_of(context, step, exchange, device)
    # With a server, the workers may already have averaged some of the tensors, so that they need
    # not send every client's copy. `blocks.views` converts these arrays to tensors.
    means = Payload()
    for name, mean in blocks.views(exchange.means or {}, device).items():
        means[name] = mean.to(neighbourhood.payload[name].dtype)
    # A custom hook may edit the receivers' tensors in place instead of returning new ones. This
    # shallow copy keeps a reference to each tensor, so that the last step below can find the edits.
    editable = Payload(neighbourhood.payload)

    transform_state = Payload()
    # Receivers apply the transforms in the reverse of the senders' order. Each transform may
    # replace `neighbourhood.received`, and returns new state for the receivers.
    with _without_tf32(device):
        for transform in reversed(transforms(context.run)):
            transform_state |= transform._before_merge(neighbourhood, calls)

    def combine(neighbourhood: Near, means: Payload) -> Payload:
        with _without_tf32(device):
            return _combine(neighbourhood, means)

    # An algorithm's hook may train, so it keeps the run's precision.
    models = wrapper(neighbourhood, means, combine) if wrapper else combine(neighbourhood, means)
    merged = models | transform_state
    report.notes.append(neighbourhood.notes)  # the values that the hooks have logged
    # `asked` names the extra numbers that the hooks have read from the senders, such as their loss.
    # Each counts as traffic.
    report.extra_scalars = len(neighbourhood.asked)

    if neighbourhood.on_server or not has_custom_hooks(context):
        return blocks.storable(merged)
    # In gossip, the edits that a custom hook has made in place become a part of the result. The
    # hook worked on copies, so `exchange.after` still has the unedited values. `blocks.modified`
    # returns the tensors that differ from those.
    not_returned = without(editable, *merged)
    return blocks.modified(not_returned, exchange.after) | blocks.storable(merged)


def _without_tf32(device: str) -> AbstractContextManager[None]:
    """Return the context for mixing models, which TF32 would round to three digits."""
    return nullcontext() if device == "cpu" else tf32_scope(enabled=False)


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
    names_set_by_rule = set(merged)

    # 2. The remaining tensors are averaged, unless the workers have already done so.
    merged |= means
    # With a server, the mixing matrix is a single row that lists the senders' IDs and weights. In
    # gossip, `row` is None. A server that has sampled no client keeps its model.
    server_weights = step.mixing.row
    has_no_senders = server_weights is not None and not len(server_weights.ids)
    # Training has checked that its results are finite, unless a transform or a robust rule lets
    # other values arrive. A further check of each tensor would wait for the GPU.
    are_finite = not transforms(run) and "robust aggregation" not in run.merge.offers
    remaining = without(neighbourhood.received, *merged)
    if has_no_senders:
        merged |= {name: neighbourhood.before[name] for name in remaining}
    else:
        merged |= weighted_means(step, neighbourhood.weights, remaining, are_finite=are_finite)

    # 3. The transforms act on the aggregate. For example, privacy adds the server's noise.
    for transform in reversed(transforms(run)):
        merged |= transform._after_merge(neighbourhood, merged, calls)

    # 4. Clients normally train first, and then send their models. Some protocols instead average
    # the models from before training, and each client then adds its own update to the average.
    sent_before_training = step.order == "combine"
    if sent_before_training:
        # A buffer normally keeps the client's local value, unless the aggregation rule has computed
        # it. A robust rule such as the median only replaces the mean, and is treated like the mean.
        is_robust = "robust aggregation" in run.merge.offers
        _add_local_updates(neighbourhood, merged, set() if is_robust else names_set_by_rule)

    # 5. The local update rule (`run.local`) and the server optimizer (`run.server`) may change the
    # aggregate.
    if run.local is not None and overrides_hook(run.local, "receive"):
        merged |= call_hook(run.local, "receive", neighbourhood, merged)
    if run.server is not None and step.train:
        merged |= call_hook(run.server, "apply", neighbourhood, neighbourhood.before, merged)
    return merged


def _add_local_updates(neighbourhood: Near, merged: Payload, names_set_by_rule: set[str]) -> None:
    """Add each receiver's own update to `merged`, the mix of the models from before training.

    The buffers in `names_set_by_rule` keep the values that the aggregation rule has given them.
    """
    for name in neighbourhood.received:
        if not name.startswith(BUFFERS):
            # `payload` is the receivers' state after training.
            update = neighbourhood.payload[name] - neighbourhood.before[name]
            merged[name] = merged[name] + update
        elif neighbourhood.step.train and name not in names_set_by_rule:
            # A buffer, such as BatchNorm's running variance, keeps its local value, because the
            # mean plus the local change could be negative.
            merged[name] = neighbourhood.payload[name]


def weighted_means(
    step: Step, weights: torch.Tensor, received: Mapping[str, torch.Tensor], *, are_finite: bool
) -> Payload:
    """Return the receivers' means of the senders' tensors; `weights` has a row per receiver.

    With `are_finite`, tensors on a GPU are not checked.
    """
    is_on_gpu = any(values.is_cuda for values in received.values())
    gpu_weights = cache(partial(weights.float().to, non_blocking=True))
    means = Payload()
    with _without_tf32("cuda" if is_on_gpu else "cpu"):
        for name, values in received.items():
            if are_finite and values.is_cuda and values.dtype == torch.float32:
                means[name] = torch.tensordot(gpu_weights(values.device), values, 1)
            else:
                means[name] = _weighted_mean(name, step, weights, values)
    return means


def _weighted_mean(
    name: str, step: Step, weights: torch.Tensor, values: torch.Tensor
) -> torch.Tensor:
    is_large = values.dtype == torch.float32 and values.shape[1:].numel() >= MIN_ROW_VALUES
    # `Mean`, the default aggregation rule, has two ways to compute `weights @ values`. `_mix` is a
    # matrix product, and `_mix_rows` adds the senders' rows one at a time. `mixes_by_row` permits
    # the latter only in gossip among few neighbours that exchange models several times per round.
    if is_large and not values.is_cuda and mixes_by_row(step):
        return Mean._mix_rows(weights, values)
    return Mean._mix(name, weights, values)
