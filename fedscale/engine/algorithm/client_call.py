"""The record of one client's call of `client_update`, and the joining of several such results.

The hook runs for one client at a time, whereas the rest of a round is faster for a group of
clients. The results of clients that have the same `join_key` are therefore concatenated.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace

import numpy as np
from torch import Tensor

from fedscale.engine import blocks
from fedscale.engine.blocks import Entries
from fedscale.engine.rounds.local_result import LocalResult


@dataclass
class ClientCall:
    """One client's part of a chunk.

    Attributes:
        place: the client's position in the chunk.
        block: its stored state, with one row per entry. It has the model tensors only if the client
            trains.
        result: what the engine gets back. The dict `result.changed` has the entries with new
            values. The other fields have the client's loss, traffic and computation.
        sent_tensors: the model tensors that its update contains, by entry name. They have been
            written to the client's row of `ClientUpdates.new_models`, and these are views of that
            row.
        trains: whether the client participates in a step with training, and has samples.
        stored_weights: its stored model as a state dict, if it trains.
        custom_message: the encoded result of a custom `broadcast`, if there is one.
        has_moved: True if its sent parameters are already known to differ from their start.
    """

    id: int
    place: int
    block: Entries
    result: LocalResult
    sent_tensors: dict[str, Tensor] = field(default_factory=dict)
    trains: bool = False
    stored_weights: dict[str, Tensor] = field(default_factory=dict)
    custom_message: np.ndarray | None = None
    has_moved: bool = False

    @property
    def join_key(self) -> object:
        """A value that is equal for clients whose results can be joined."""
        result = self.result
        # Two fields can describe only a single client: `links`, the receivers of an update that
        # differs by receiver, and `counted`, the bytes that the hook has counted itself.
        if result.links is not None or result.counted is not None:
            return self.id  # No other client has this key.
        return (
            list(result.changed),
            list(self.sent_tensors),
            result.withheld,  # the model tensors that the client does not send
            result.not_downloaded,  # the model tensors that it does not receive
            result.has_loss,
            # `download` has the size of a custom message in bytes, or is None for the global model.
            result.download is None,
        )


def concatenate_results(results: list[LocalResult]) -> LocalResult:
    """Join the results of single clients that have the same `join_key`."""
    first = results[0]
    changed = {
        name: blocks.stack([result.changed[name] for result in results]) for name in first.changed
    }
    # A column of notes gets the values of those clients that have logged it.
    columns = dict.fromkeys(column for result in results for column in result.notes)
    notes = {
        column: np.hstack([result.notes.get(column, ()) for result in results])
        for column in columns
    }
    downloads = [result.download for result in results if result.download is not None]
    return replace(
        first,
        changed=changed,
        loss=np.concatenate([result.loss for result in results]),
        notes=notes,
        fits=np.array([result.fits for result in results]),
        steps=sum(result.steps for result in results),
        # Only the transforms read `start` from here on, and a run with transforms joins no results.
        start={},
        extra_bytes=np.array([result.extra_bytes for result in results]),
        download=np.concatenate(downloads) if downloads else None,
    )
