"""The discrete-event simulation that orders client updates in asynchronous protocols.

The base class `Clock` provides the simulated time `now`, the clients' devices (`fleet`), and the
cost of a local update (`workload`). A `Step` is the plan of a round, which the engine executes.
"""

from __future__ import annotations

import heapq
from collections.abc import Iterator
from typing import Any, ClassVar

from fedscale.core.payload import ClientStats
from fedscale.core.steps.step import Step
from fedscale.regimes.timing.clock import Clock

ARRIVED, COMPUTED, STARTED = range(3)
"""The kinds of events, in the order in which simultaneous events are handled.

A transfer has ended, a client has finished its local training, or the server starts idle clients.
"""


class EventClock(Clock):
    """Base class of the discrete-event simulations that time asynchronous protocols.

    The order of a round's client updates is simulated first; the actual training runs afterwards.

    Attributes:
        queue: a heap of [time, kind, random tie-breaker, client, details].
        started: the number of local updates that have started.
        rng: the random generator of the current round.
    """

    saved_attributes: ClassVar[tuple[str, ...]] = ("now", "queue", "started")

    def _initialize(self) -> None:
        self.queue: list[list[Any]] = []
        self.started = 0
        self.rng = self.fleet.stream("events")

    def steps(self, client_stats: ClientStats, start: int) -> Iterator[Step]:
        """Simulate each round from `start` on, and yield a `Step` listing its client updates."""
        for round in range(start, self.run.rounds + 1):
            self.rng = self.fleet.stream("events", round)
            yield self._plan(round)

    def _plan(self, round: int) -> Step:
        """Handle the events of one round, and return its plan."""
        raise NotImplementedError

    def _push(self, time: float, kind: int, client: int = -1, details: Any = None) -> None:
        heapq.heappush(self.queue, [time, kind, self.rng.random(), client, details])

    def _pop(self) -> tuple[int, int, Any]:
        """Pop the earliest event, advance to its time, and return (kind, client, details)."""
        self.now, kind, _, client, details = heapq.heappop(self.queue)
        return kind, client, details

    def _start_update(self, client: int, samples: float) -> float:
        """Record that a client starts local training, and return the simulated seconds it takes."""
        self.started += 1
        # `passes` counts the training loops of an update, and `gradient_flops` is per sample.
        flops = (self.workload.passes or 1) * self.workload.gradient_flops * samples
        return float(flops / self.fleet.speed(client, self.started))
