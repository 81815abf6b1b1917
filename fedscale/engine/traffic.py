"""Count the bytes that clients upload and download in a round."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from fedscale.engine import blocks
from fedscale.engine.context import RunContext
from fedscale.engine.hooks import attribute_errors
from fedscale.engine.outgoing import compresses, has_server, parameters, uses_choco
from fedscale.heads.fedpft import MIXTURES
from fedscale.heads.sums import STATS
from fedscale.merge.mean import SHARED_RESIDUAL
from fedscale.records.state import Block
from fedscale.steps.step import Step


@dataclass(frozen=True)
class Traffic:
    """The number of bytes that a group of clients sends and receives in one round.

    Attributes:
        message: for each client, the bytes that it sends to one receiver.
        sent, downloaded: the group's total bytes in each direction.
        prompts: the bytes of soft prompts that are included in `sent`.
    """

    message: np.ndarray
    sent: float
    prompts: float
    downloaded: float

    @classmethod
    def of(
        cls, context: RunContext, step: Step, ids: np.ndarray, block: Block, sent: Sequence[str]
    ) -> Traffic:
        """Count the bytes that clients `ids` upload and download for the tensors in `sent`."""
        run, parts, copies = context.run, context.run.parts, step.message_counts.at(ids)
        message = full = blocks.message_bytes(block, sent, parts)
        prompts = blocks.message_bytes(block, {"prompts"} & {*sent}, parts)
        if run.compression is not None and compresses(run, step) and (names := parameters(sent)):
            counts = {name: block[name][0].size for name in names}
            with attribute_errors(run.compression, "size"):
                size = float(run.compression.size(sum(counts.values())))
            message = full - blocks.message_bytes(block, names, parts) + size
            prompts = np.full(len(ids), size * counts.get("prompts", 0) / sum(counts.values()))
        audience = copies
        if uses_choco(run, step) and names and context.possible_neighbours is not None:
            # Whoever may mix with a client later needs every change to its estimate.
            audience = np.maximum(copies, context.possible_neighbours[ids] * (copies > 0))
            message = message + size * (audience - copies) / np.maximum(copies, 1)
        downloaded = total = float(copies @ message)
        if has_server(run, step) and step.mixing.row is not None:
            model = blocks.message_bytes(block, _broadcast_names(step, block, sent), parts)
            downloaded = float(step.cohort.at(ids) @ model)
        return cls(message, total, float(audience @ prompts), downloaded)


def _broadcast_names(step: Step, block: Block, sent: Sequence[str]) -> list[str]:
    """Return the names of the tensors that a client downloads from the server.

    These are the uploaded tensors (`sent`), except that feature statistics are replaced by the
    classifier head computed from them, and that FedEx-LoRA adds its weight corrections.
    """
    computed = (SHARED_RESIDUAL, "head.") if step.describe else (SHARED_RESIDUAL,)
    averaged = {name for name in sent if not name.startswith((STATS, MIXTURES))}
    return [name for name in block if name in averaged or name.startswith(computed)]
