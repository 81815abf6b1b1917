"""The place of an exchange within its round."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from fedscale.steps.mixing import Mixing


class Position(NamedTuple):
    """The place of one exchange in a round that has several.

    Attributes:
        exchange, exchanges: its number, from 1, among those of the round or of the mini-batch.
        batch: the number of the mini-batch, from 1, or 0 unless clients mix after each one.
        is_last: whether it ends the round.
        graph: the round's mixing matrix, if the nodes have since chosen among their neighbours.
    """

    exchange: int = 1
    exchanges: int = 1
    batch: int = 0
    is_last: bool = True
    graph: Mixing | None = None

    @property
    def is_split(self) -> bool:
        """Whether the run divides its rounds into exchanges."""
        return self.exchanges > 1 or self.batch > 0

    def neighbours(self, mixing: Mixing, client: int) -> np.ndarray:
        """Return the other clients to which `client` has a link, whether they use it or not."""
        return (self.graph or mixing)._receivers_of(client)
