"""The workers of a run, with automatic replacement of those that are lost."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

from fedscale.engine.client_actors import Pool, WorkerLostError
from fedscale.engine.diagnosis import Diagnosis, attach, crashed_nodes

log = logging.getLogger(__name__)

MAX_WORKER_LOSSES = 5
"""A run fails when it loses workers more often than this without reaching a checkpoint."""


class WorkerGroup:
    """Calls methods on all workers of a run; if a worker dies, replaces it and retries."""

    def __init__(self, pool: Pool, setups: Sequence[tuple[Any, ...]]) -> None:
        """Wait for the workers to start; `setups` has the arguments of each worker's `setup`."""
        pool.wait()
        self.pool = pool
        self.setups = setups
        self.losses = 0
        """The number of worker losses since the last checkpoint."""
        self._deaths: list[set[str]] = []
        """The nodes on which processes have died, for each of those losses."""

    def all(self, method: str, arguments: Sequence[tuple[Any, ...]]) -> list[Any]:
        """Call a method of every worker, each with its own arguments, and wait for the results."""
        answers = [self.pool.call(index, method, *args) for index, args in enumerate(arguments)]
        return [self.pool.get(answer) for answer in answers]

    def guarded[Result](
        self, work: Callable[[], Result], again: Callable[[], Result] | None = None
    ) -> Result:
        """Return `work()`, replacing any worker that dies and then retrying.

        Retries call `again` if it is given, and `work` otherwise.

        Every random draw is seeded by round and client, so retries do not change the result.

        Raises:
            WorkerLostError: too many workers were lost in a row.
        """
        while True:
            try:
                return work()
            except WorkerLostError as error:
                self._count_loss(error)
                log.warning("resuming from the last checkpoint; a worker died with %s", error)
                self._replace_lost()
                work = again or work

    def _replace_lost(self) -> None:
        """Start and set up a new worker for each one that was lost."""
        while True:
            try:
                answers = [
                    self.pool.call(index, "setup", *self.setups[index])
                    for index in self.pool.replace()
                ]
                self._deaths.append(self.pool._nodes_with_deaths)
                for answer in answers:
                    self.pool.get(answer)
                return
            except WorkerLostError as error:  # A replacement was lost too.
                self._count_loss(error)

    def _count_loss(self, error: WorkerLostError) -> None:
        """Record a worker's death; raise WorkerLostError after too many without a checkpoint."""
        if not self.losses:
            self._deaths.clear()
        self.losses += 1
        if self.losses > MAX_WORKER_LOSSES:
            final_error = WorkerLostError(
                f"worker processes died {self.losses} times in a row, most recently with {error}"
            )
            node_ids = crashed_nodes(self._deaths)
            signature = "worker processes died"
            diagnosis = Diagnosis(node_ids, signature, lacked_memory=error._lacked_memory)
            raise attach(final_error, diagnosis) from None
