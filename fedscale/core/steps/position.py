"""The place of an exchange within its round, and the number that seeds its random draws.

In an exchange, the clients (nodes) of a decentralized run send messages to their neighbours once. A
round normally has one exchange, but a method may ask for several, or mix after every mini-batch.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from fedscale.core.steps.mixing import Mixing

_ROUND_BITS = 17
"""A run has at most 99,999 rounds (`config.run.MAX_STEPS`), whose numbers fit in this many bits."""


def seed_round(round: int, index: int) -> int:
    """Return the number that seeds part `index` of a round, such as an exchange or an epoch.

    The round is stored in the low 17 bits and the index in the bits above them. For round 5, part 0
    gets 5 and part 1 gets 5 + 2¹⁷.
    """
    # Very large indices wrap around, because the result is one 32-bit word of a random seed.
    high_bits = (index << _ROUND_BITS) % 2**32
    return round + high_bits


class Position(NamedTuple):
    """The place of one exchange in its round.

    A method needs a fixed number of exchanges per update. An update is the whole round, or a single
    mini-batch if clients mix after each one. With two exchanges per update and three mini-batches,
    (batch, exchange) runs through (1, 1), (1, 2), (2, 1), (2, 2), (3, 1) and (3, 2).

    Attributes:
        exchange: the number of this exchange within its update, from 1.
        exchanges: the number of exchanges per update.
        batch: the number of the mini-batch, from 1, if clients mix after each one; otherwise 0.
        is_last: whether this exchange ends the round.
        graph: the mixing matrix with all links, if the algorithm has a `select` hook with which
            clients reject some neighbours; otherwise None.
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
        """Return the other clients to which `client` has a link, even if `select` removed it.

        `mixing` is the sparse mixing matrix that this exchange uses, which lacks the removed links.
        """
        all_links = mixing if self.graph is None else self.graph
        # `_receivers_of` returns the sorted IDs of the clients that receive the client's message.
        return all_links._receivers_of(client)
