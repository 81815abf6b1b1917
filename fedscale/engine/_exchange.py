"""The models that pass from local training to aggregation, and what aggregation needs of them.

`Block` and `Entries` map names to arrays or tensors with one row per client, or with a single row
that all clients share. A `Step` is the plan of a round, or of one of its exchanges of messages, and
`step.mixing` has its aggregation weights. Transforms are the privacy, compression and attack
components, and `run.merge` is the aggregation rule.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np

from fedscale.config import RunConfig
from fedscale.engine.blocks import Entries
from fedscale.part import overrides_hook
from fedscale.records.state import Block, as_rows, assemble, broadcast
from fedscale.steps.step import Step
from fedscale.updates._transform import transforms

if TYPE_CHECKING:
    from fedscale.engine.context import RunContext

MAX_ROW_SENDERS = 8
"""For neighbourhoods this small, adding the rows of a large tensor beats a matrix product."""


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
    after: Entries
    received: Entries
    means: Entries | None = None

    def single(self, step: Step, place: int, all_senders: bool) -> Exchange:
        """Return a copy of these aggregation inputs for the one client `receivers[place]`.

        The copy contains the models of that client's neighbourhood, or those of all senders if
        `all_senders` is set.
        """
        row = slice(place, place + 1)

        def row_of(block: Entries) -> Block:
            return {name: rows[row] for name, rows in broadcast(block, len(self.receivers)).items()}

        receiver = self.receivers[row]
        senders = self.senders if all_senders else step.mixing.neighbourhood(receiver)
        # `as_rows` labels each row with its sender's ID, and `assemble` keeps those of `senders`.
        received = assemble({}, senders, [as_rows(self.received, self.senders)])
        return Exchange(receiver, senders, row_of(self.before), row_of(self.after), received)


def aggregates_alone(run: RunConfig) -> bool:
    """Return whether aggregation must handle one receiver at a time, with unaveraged updates."""
    if run.algorithm is not None and overrides_hook(run.algorithm, "aggregate"):
        return True
    return any(transform._reads_all_updates() for transform in transforms(run))


def needs_all_messages(run: RunConfig) -> bool:
    """Return whether the server needs every client's model instead of only their weighted sum."""
    return overrides_hook(run.merge, "merge") or aggregates_alone(run)


def mixes_by_row(step: Step) -> bool:
    """Return whether a step adds each client's few neighbours instead of multiplying by a matrix.

    The two methods round differently. Rounds with one exchange always use the matrix product.
    """
    if not step._position.is_split:  # The round has a single exchange.
        return False
    if step.mixing.row is not None:  # All receivers share one row of weights, as with a server.
        return False
    sender_counts = np.diff(step.mixing.matrix.indptr)  # the entries per row of the CSR matrix
    return bool(sender_counts.max() <= MAX_ROW_SENDERS)


def only_averages(context: RunContext) -> bool:
    """Return whether the received models are only averaged, apart from an `Algorithm`'s hooks.

    Aggregation then modifies none of its inputs. It can also take all receivers in one call,
    because an algorithm's `aggregate` hook is still called for each of them separately.
    """
    run = context.run
    if run.local is not None and overrides_hook(run.local, "receive"):
        return False
    if overrides_hook(run.merge, "merge") or transforms(run):
        return False
    if has_custom_hooks(context):
        return False
    return not context.dense  # `dense` means that all of a worker's clients are processed at once.


def has_custom_hooks(context: RunContext) -> bool:
    """Return whether aggregation calls a custom component, which may write in place."""
    # `own_parts` are the user's components; these slots are the aggregation rule and local update.
    return any(part.slot in ("merge", "local") for part in context.run.own_parts)
