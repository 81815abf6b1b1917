"""The base class of clocks that track a run's simulated wall-clock time.

In an exchange, clients train and send their models once. A round normally has one exchange, but may
have several. A `Step` is the plan of a round or of one of its exchanges, and not a gradient step.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from typing import Any, ClassVar

import numpy as np

from fedscale.core.payload import ClientStats
from fedscale.core.steps.step import Step
from fedscale.regimes.timing.fleet import Fleet, Workload
from fedscale.store.checkpoints.timeline import Timeline


class Clock:
    """Tracks the time that a run would take on the simulated client devices.

    The engine takes each round from `steps` and executes it. It then calls `finish` for each of the
    round's exchanges, which advances the time.

    Attributes:
        fleet: the clients' simulated devices.
        timeline: a log of the clients' activities, for figures.
        now: the simulated seconds at the end of the last round.
        workload: how much a client computes and transfers, from which its time is derived.
        columns: further metrics of the current round, by their column name in the results.
    """

    saved_attributes: ClassVar[tuple[str, ...]] = ("now",)
    """The attributes that a checkpoint stores as JSON."""

    def __init__(self, fleet: Fleet, workload: Workload, client_stats: ClientStats) -> None:
        self.fleet = fleet
        self.workload = workload
        self.client_stats = client_stats
        self.run = fleet.run
        self.now = 0.0
        self.timeline = Timeline()
        self.columns: dict[str, Any] = {}
        fleet.require_available()  # This raises an error if no client is ever online.
        self._initialize()

    def _initialize(self) -> None:
        """Initialize simulation state, such as an event queue; subclasses override this."""

    def steps(self, client_stats: ClientStats, start: int) -> Iterator[Step]:
        """Yield the `Step` that describes each round, beginning with round `start`.

        `client_stats` is what the protocol knows about the clients, such as their sample counts.
        Subclasses adapt the steps to the simulated time, for example by removing offline clients.
        """
        # The regime is the communication protocol, which plans the rounds.
        yield from self.run.regime.steps(self.run, client_stats, start)

    def finish(self, step: Step, ids: np.ndarray, measured: Workload) -> dict[str, Any]:
        """Advance the simulated time to the end of an exchange and return the timing metrics.

        Args:
            step: the plan of the exchange that was just executed.
            ids: the sorted IDs of its active clients.
            measured: their actual workload, one value per client.
        """
        simulated_until = self._advance(step, ids, measured)
        ends_round = step._position.is_last
        if ends_round:
            self.timeline.end_round(self.now, horizon=simulated_until)
        # Some clocks must predict the clients' times before a round is executed, for example to
        # drop those that would be late. They assume the mean workload that was measured last.
        if step.train and len(ids):
            names = "passes", "message_bytes", "model_bytes"
            means = {name: float(np.mean(getattr(measured, name))) for name in names}
            self.workload = replace(self.workload, **means)
        return {"sim_seconds": self.now, **self.columns}

    def _advance(self, step: Step, ids: np.ndarray, measured: Workload) -> float:
        """Set `now` to the end of the exchange that was just executed; subclasses override this.

        Return the simulated time up to which the timeline has the activities of all active clients.
        """
        return self.now

    @property
    def out_of_time(self) -> bool:
        """Whether the run has reached its limit on simulated time, `devices.budget`."""
        budget = self.fleet.settings.budget
        has_limit = budget > 0
        return has_limit and self.now * (1 + 1e-12) >= budget  # The factor absorbs rounding errors.

    def state(self) -> dict[str, Any]:
        """Return the clock's state as a JSON-serializable dict for a checkpoint."""
        state = {name: getattr(self, name) for name in self.saved_attributes}
        return state | {"workload": vars(self.workload), "timeline": vars(self.timeline)}

    def restore(self, state: dict[str, Any]) -> None:
        """Restore the clock from a checkpointed dict that `Clock.state` produced."""
        vars(self).update({name: state[name] for name in self.saved_attributes if name in state})
        self.workload = Workload(**state["workload"])
        self.timeline = Timeline(**state["timeline"])
