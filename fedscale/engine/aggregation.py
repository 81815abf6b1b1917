"""Aggregate the clients' models, either on a server or for a group of gossip clients."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

import numpy as np
import torch

from fedscale.config import RunConfig
from fedscale.engine import blocks, incoming
from fedscale.engine.context import RunContext
from fedscale.engine.guards import GuardedNear
from fedscale.engine.hooks import attribute_errors, call_hook
from fedscale.engine.outgoing import uses_choco
from fedscale.engine.rows import StageReport
from fedscale.local.clients import Near
from fedscale.part import Part, has_custom_hook, overrides_hook
from fedscale.payload import BUFFERS, SENT, Payload, mean_merge
from fedscale.records.state import Block, Rows, as_rows, assemble, broadcast
from fedscale.steps.step import Step

SEQUENTIAL_SUM = 128
"""Up to this many clients are added one by one, which makes the sum independent of chunking."""


@dataclass
class Upload:
    """The data that one worker uploads to the server for the clients that it trained.

    Attributes:
        sums: the weighted sum of the clients' tensors, if they only need averaging.
        rows: each client's training loss, and its tensors if the aggregation rule needs them.
    """

    sums: Block = field(default_factory=dict)
    rows: list[Rows] = field(default_factory=list)

    def accumulate(self, block: Mapping[str, np.ndarray], weights: np.ndarray) -> None:
        """Add the weighted sum over clients of each (clients, …) array in `block` to `sums`.

        The sums use at least single precision.
        """
        for name, values in blocks.views(block, "cpu", len(weights)).items():
            _check_averageable(name, values)
            values = values.to(torch.promote_types(values.dtype, torch.float32))
            if name not in self.sums:
                self.sums[name] = torch.zeros_like(values[:1]).numpy()
            total = torch.from_numpy(self.sums[name])[0]
            if len(weights) > SEQUENTIAL_SUM:
                total += torch.tensordot(torch.from_numpy(weights).to(values), values, 1)
            else:
                for row, weight in zip(values, weights.tolist(), strict=True):
                    total.add_(row, alpha=weight)


def _check_averageable(name: str, values: torch.Tensor) -> None:
    if name.startswith(SENT) and not values.is_floating_point():
        raise TypeError(
            f"the client state {name} is {values.dtype} and is averaged; initialize it with 1.0, "
            "not 1, because averaging needs a floating-point tensor"
        )


@dataclass(frozen=True)
class Exchange:
    """The models that a server or a group of gossip clients aggregates in one round.

    Attributes:
        receivers: the C clients that aggregate. A server is represented by client 0.
        senders: the sorted IDs of the S clients whose messages are available.
        before, after: the receivers' parameters and other state before and after local training.
        received: (S, …), the senders' tensors and, after training, their losses.
        means: on a server, the tensors that the workers have already averaged; otherwise None.
    """

    receivers: range | np.ndarray
    senders: np.ndarray
    before: Block
    after: Block
    received: Block
    means: Block | None = None

    def single(self, step: Step, place: int, all_senders: bool) -> Exchange:
        """Return a copy of these aggregation inputs for the one client `receivers[place]`.

        The copy contains the models of that client's neighbourhood, or those of all senders if
        `all_senders` is set.
        """
        receiver = self.receivers[place : place + 1]
        before, after = (
            {k: v[place : place + 1] for k, v in broadcast(block, len(self.receivers)).items()}
            for block in (self.before, self.after)
        )
        senders = self.senders if all_senders else step.mixing.neighbourhood(receiver)
        received = assemble({}, senders, [as_rows(self.received, self.senders)])
        return Exchange(receiver, senders, before, after, received)


def aggregate(context: RunContext, step: Step, exchange: Exchange, report: StageReport) -> Block:
    """Aggregate the received models into a new model for each receiving client or the server.

    The aggregation rule runs first. The local training algorithm can then adjust the result in its
    `receive` method, and the server optimizer, if any, is applied last.

    Returns:
        The receivers' new parameters and state, by name. Logged values are added to `report`.
    """
    run = context.run
    if run.privacy is not None and exchange.receivers[0] == 0:
        with attribute_errors(run.privacy, "spent"):
            report.notes.append({"privacy_epsilon": np.array([run.privacy.spent(run, step.round)])})
    if run.attack is None or not run.attack.omniscient or len(exchange.receivers) == 1:
        return _aggregate(context, step, exchange, report)
    # Omniscient clients send each receiver a different message.
    singles = (
        exchange.single(step, place, context.dense) for place in range(len(exchange.receivers))
    )
    results = [_aggregate(context, step, single, report) for single in singles]
    after = broadcast(exchange.after, len(results))
    return {
        name: np.stack(
            [
                result[name][0] if name in result else after[name][place]
                for place, result in enumerate(results)
            ]
        )
        for name in dict.fromkeys(name for result in results for name in result)
    }


def needs_all_messages(run: RunConfig) -> bool:
    """Return whether the server needs every client's model instead of only their weighted sum."""
    return overrides_hook(run.merge, "merge") or (run.attack is not None and run.attack.omniscient)


def _aggregate(context: RunContext, step: Step, exchange: Exchange, report: StageReport) -> Block:
    run, near = context.run, _near(context, step, exchange)
    state = Payload(near.payload)
    omniscient = run.attack is not None and run.attack.omniscient
    attack_state = incoming.craft_messages(near) if omniscient else Payload()
    merged = _call(run.merge, "merge", near) if overrides_hook(run.merge, "merge") else Payload()
    by_rule = set() if "robust aggregation" in run.merge.offers else {*merged}
    merged |= blocks.views(exchange.means or {})
    for name, value in near.received.items():
        if name not in merged:
            _check_averageable(name, value)
            nobody = step.mixing.row is not None and not len(step.mixing.row.ids)
            merged[name] = near.before[name] if nobody else mean_merge(near.weights, value)
    if uses_choco(run, step):
        merged |= incoming.choco_step(near, merged)
    if run.privacy is not None and run.privacy.is_central(run):
        merged |= incoming.add_server_noise(near, merged)
    if step.order == "combine":
        for name in near.received:
            if not name.startswith(BUFFERS):
                merged[name] = merged[name] + (near.payload[name] - near.before[name])
            elif step.train and name not in by_rule:
                # Keep the local estimate: mean plus change could be a negative variance.
                merged[name] = near.payload[name]
    if run.local is not None and overrides_hook(run.local, "receive"):
        merged |= _call(run.local, "receive", near, merged)
    if run.server is not None and step.train:
        near.chunked = False  # A server optimizer never depends on the layout.
        merged |= call_hook(run.server, "apply", near, near.before, merged)
    merged |= attack_state
    report.notes.append(near.notes)
    report.extra_scalars = len(near.asked)
    if near.on_server or not _has_custom_hooks(context):
        return blocks.arrays(merged)
    # A custom hook may have updated the receivers' state in place instead of returning it.
    others = {name: value for name, value in state.items() if name not in merged}
    return blocks.modified(others, exchange.after) | blocks.arrays(merged)


def _has_custom_hooks(context: RunContext) -> bool:
    return any(part.slot in ("merge", "local") for part in context.run.own_parts)


def _near(context: RunContext, step: Step, exchange: Exchange) -> Near:
    count, senders, on_server = (
        len(exchange.receivers),
        exchange.senders,
        exchange.means is not None,
    )
    custom = _has_custom_hooks(context)
    convert = blocks.tensors if custom else blocks.views  # Custom hooks may write in place.
    me = context.view(np.asarray(exchange.receivers), convert(exchange.after, "cpu", count), step)
    me.chunked |= on_server or len(senders) < context.run.data.clients
    received = blocks.views(exchange.received, "cpu", len(senders))
    return Near(
        **vars(me),
        reported=received.pop(blocks.LOSS, None),
        before=convert(exchange.before, "cpu", count),
        received=received,
        weights=torch.from_numpy(step.mixing.submatrix(exchange.receivers, senders)),
        senders=torch.tensor(senders),
        on_server=on_server,
    )


def _call(part: Part, method: str, near: Near, *arguments: Payload) -> Payload:
    guarded = near.chunked and has_custom_hook(part, method) and not type(part).cohort_aware
    return call_hook(part, method, near, *arguments, guard=GuardedNear if guarded else None)
