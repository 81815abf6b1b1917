"""The inputs of aggregation, and the conditions that decide how it is computed.

An `Exchange` holds the models that pass from local training to aggregation. The functions below
tell the engine which shortcuts a run allows, such as aggregating for many clients in one call, or
summing the clients' models on the workers before they reach the server.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from fedscale.config import RunConfig
from fedscale.core.part import overrides_hook
from fedscale.core.steps.step import Step
from fedscale.engine import blocks
from fedscale.engine.blocks import Entries
from fedscale.store.checkpoints.state import Block, as_rows, assemble, broadcast
from fedscale.updates.transform import transforms

if TYPE_CHECKING:
    from fedscale.engine.context import RunContext


@dataclass(frozen=True)
class Exchange:
    """The models that a server or a group of gossip clients aggregates in one call.

    Models are dicts from names to arrays or tensors. Each has one row per client, or a single row
    that all clients share.

    Attributes:
        receivers: the C clients that aggregate. A server is represented by client 0.
        senders: the sorted IDs of the S clients whose messages are available.
        before, after: the receivers' parameters and other state before and after local training.
        received: the tensors that the senders sent, each (S, …), and their losses if they trained.
        means: on a server, the tensors that the workers have already averaged; otherwise None.
    """

    receivers: range | np.ndarray
    senders: np.ndarray
    before: Entries
    after: Entries
    received: Entries
    means: Entries | None = None

    def in_main_memory(self) -> Exchange:
        """Return these inputs with NumPy arrays in place of the receivers' and senders' tensors."""
        before, after, received = map(blocks.arrays, (self.before, self.after, self.received))
        return replace(self, before=before, after=after, received=received)

    def single(self, step: Step, place: int, all_senders: bool) -> Exchange:
        """Return a copy of these aggregation inputs for the one client `receivers[place]`.

        The copy contains the models of that client's neighbourhood, or those of all senders if
        `all_senders` is set. `step` is the plan of the round, whose mixing matrix `step.mixing`
        defines the neighbourhoods.
        """
        row = slice(place, place + 1)

        def own_row(block: Entries) -> Block:
            # `broadcast` repeats a shared row, so that every receiver has a row of its own.
            per_receiver = broadcast(block, len(self.receivers))
            return {name: rows[row] for name, rows in per_receiver.items()}

        receiver = self.receivers[row]
        kept_senders = self.senders if all_senders else step.mixing.neighbourhood(receiver)
        # The next two calls select the rows of the kept senders. `as_rows` labels each row with its
        # sender's ID, and `assemble` returns the rows with the given IDs. For example, if the
        # senders are [2, 5, 7] and [2, 7] are kept, it returns rows 0 and 2. Its argument `shared`
        # would supply default values for clients without a row.
        rows_by_sender = as_rows(self.received, self.senders)
        received = assemble(shared={}, ids=kept_senders, sources=[rows_by_sender])
        return Exchange(receiver, kept_senders, own_row(self.before), own_row(self.after), received)


def aggregates_alone(run: RunConfig) -> bool:
    """Return whether aggregation has to handle each receiver alone, with that receiver's updates.

    This is the case if a hook (a method that the engine calls on one of the run's components) takes
    the list of updates that have reached one receiver.
    """
    if run.algorithm is not None and overrides_hook(run.algorithm, "aggregate"):
        return True
    # Transforms are the privacy, compression and attack components. An omniscient attack, for
    # example, reads all updates.
    return any(transform._reads_all_updates() for transform in transforms(run))


def needs_all_messages(run: RunConfig) -> bool:
    """Return whether the server needs every client's model instead of only their weighted sum."""
    # `run.merge` is the aggregation rule, whose default `merge` method is the weighted mean.
    return overrides_hook(run.merge, "merge") or aggregates_alone(run)


MAX_ROW_SENDERS = 8
"""Up to this many senders per receiver, adding their large tensors beats a matrix product."""


def mixes_by_row(step: Step) -> bool:
    """Return whether weighted means may be computed by adding the senders' tensors one at a time.

    The senders' tensors are stacked, so that each is one row. A receiver's mean is either the sum
    of its neighbours' weighted rows, or the product of the mixing matrix with the whole stack. The
    two ways have different rounding errors. The sum speeds up gossip in which clients send to a few
    neighbours several times a round, and all other runs use the product.
    """
    # A round is split if it has several exchanges of messages, or one after every mini-batch.
    sends_several_times = step._position.is_split
    if not sends_several_times:
        return False
    # With a server, `step.mixing` stores one vector of weights, `row`, instead of a matrix.
    all_get_same_average = step.mixing.row is not None
    if all_get_same_average:
        return False
    # The matrix is in CSR format, so the differences of `indptr` count each receiver's senders.
    sender_counts = np.diff(step.mixing.matrix.indptr)
    return bool(sender_counts.max() <= MAX_ROW_SENDERS)


def has_custom_hooks(context: RunContext) -> bool:
    """Return whether the aggregation rule or the local update rule is a class of the user's.

    Aggregation calls the hooks of these two components, and a user's hook may write in place.
    """
    # `own_parts` lists the user's components, and a component's `slot` names its role in the run.
    return any(part.slot in ("merge", "local") for part in context.run.own_parts)


def only_averages(context: RunContext) -> bool:
    """Return whether the engine does nothing with the received models except to average them.

    In that case, aggregation modifies none of its inputs, and one call can serve all receivers.

    The result describes only the engine's own work, and ignores the `aggregate` hook of an
    `Algorithm`. The code that runs this hook separates the receivers itself, within that one call.
    """
    run = context.run
    # `run.local` is the local update rule. Its `receive` hook can change the aggregated model.
    if run.local is not None and overrides_hook(run.local, "receive"):
        return False
    # A rule other than the mean, or a transform such as compression, does more than averaging.
    if overrides_hook(run.merge, "merge") or transforms(run):
        return False
    if has_custom_hooks(context):
        return False
    # The engine normally processes a worker's clients in groups. It sets `context.dense` if a
    # custom component needs all of them at once.
    needs_all_clients_at_once = context.dense
    return not needs_all_clients_at_once
