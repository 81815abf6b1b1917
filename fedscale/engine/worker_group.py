"""Crew: the workers of a run, with new ones in the places of those that are lost."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

from fedscale.engine import blocks
from fedscale.engine.pools import Pool, WorkerLost
from fedscale.records.checkpoint import Saved

log = logging.getLogger(__name__)

LOSSES = 5
"""Losses of workers in a row, without a commit between them, after which a run fails."""


class Crew:
    """Asks workers by number; answers may be references until `get`."""

    def __init__(self, pool: Pool, setups: Sequence[tuple[Any, ...]]) -> None:
        """Take the workers; setups: what each is given before it can work for the run."""
        pool.wait()
        self.pool, self.setups = pool, setups
        self.losses = 0
        """Losses since the last commit."""

    def ask(self, method: str, arguments: Sequence[tuple[Any, ...]], returns: int = 1) -> list[Any]:
        """Call a method of every worker, each with its own arguments."""
        return [
            self.pool.call(index, method, *args, returns=returns)
            for index, args in enumerate(arguments)
        ]

    def all(self, method: str, arguments: Sequence[tuple[Any, ...]]) -> list[Any]:
        """Call a method of every worker and wait for the values."""
        return [self.pool.get(answer) for answer in self.ask(method, arguments)]

    def guarded(self, work: Callable[[], Any], again: Callable[[], Any] | None = None) -> Any:
        """Do work until no worker is lost in it; it starts over with new workers in their places.

        Every random draw is keyed, so what comes out does not depend on how often it started.

        Args:
            work: what is done.
            again: what is done instead after a loss; None = the same.

        Raises:
            WorkerLost: the last of too many losses in a row.
        """
        while True:
            try:
                return work()
            except WorkerLost as error:
                self._count(error)
                log.warning("%s; starting again from the last commit", error)
                self._replace()
                work = again or work

    def differs(self, saved: Saved, precision: str) -> str:
        """Say why a run cannot go on from a state: it was computed otherwise, or by others.

        Installed packages and files that a user's code reads are in no run's name.
        """
        if (before := saved.past["precision"]) != precision:
            return f"begun in {before}, computed anew in {precision} (precision=auto)"
        own = self.guarded(lambda: self.pool.get(self.pool.call(0, "initial")))
        wrong = blocks.misfits(own, saved.payload)
        return f"begun with another network, computed anew ({wrong})" if wrong else ""

    def _replace(self) -> None:
        """Put new workers in the places of lost ones, ready for this run."""
        while True:
            try:
                answers = [
                    self.pool.call(index, "setup", *self.setups[index])
                    for index in self.pool.replace()
                ]
                for answer in answers:
                    self.pool.get(answer)
                return
            except WorkerLost as error:  # of a worker that was just put there
                self._count(error)

    def _count(self, error: WorkerLost) -> None:
        """Count a loss since the last commit.

        Raises:
            WorkerLost: it is one too many.
        """
        self.losses += 1
        if self.losses > LOSSES:
            raise WorkerLost(f"{self.losses} losses in a row, the last: {error}") from None
