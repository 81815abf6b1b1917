"""Simulate a synchronous server that replaces offline clients or stops waiting for stragglers.

The protocol (`run.regime`) plans each round as a `Step`, whose `cohort` is a sparse mask of the
sampled clients. These clocks change the cohort before the round is executed. `fleet` holds the
clients' simulated devices, with the `devices.*` settings in `fleet.settings`, and `workload` the
operations and bytes of one local update.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import chain

import numpy as np

from fedscale.payload import ClientStats
from fedscale.regimes.base import Regime
from fedscale.steps.mixing import SparseVector
from fedscale.steps.step import Step
from fedscale.timing.fleet import SimulationError, Workload
from fedscale.timing.synchronous import RoundTrip, SynchronousClock

TOLERANCE = 1 + 1e-12
"""An arrival exactly at the deadline must not be late because of rounding."""


class SamplingClock(SynchronousClock):
    """Simulates the timing of a synchronous server that samples only online clients."""

    def steps(self, client_stats: ClientStats, start: int) -> Iterator[Step]:
        """Yield each round's plan (a `Step`), with offline or late clients replaced or removed."""
        steps = super().steps(client_stats, start)
        return (self._plan(step) if len(step.cohort.ids) else step for step in steps)

    def _plan(self, step: Step) -> Step:
        return self._with_cohort(step, self._invite(step, len(step.cohort.ids)))

    def _with_cohort(self, step: Step, ids: np.ndarray) -> Step:
        """Return the protocol's plan of the same round with the clients `ids`."""
        cohort = SparseVector(step.cohort.size, ids, np.ones(len(ids), bool))
        regime: Regime = self.run.regime  # Its `_accepts_cohorts` selected this clock.
        return regime._cohort_step(self.run, self.client_stats, step.round, cohort)

    def _invite(self, step: Step, count: int) -> np.ndarray:
        """Select up to `count` online clients for a round, preferring those already sampled.

        If all clients are offline, advance the simulated time until one comes online.
        """
        fleet = self.fleet
        invited = []
        online_from: dict[int, float] = {}
        others = fleet.shuffled(fleet.stream("invitations", step.round))
        for client in chain(step.cohort.ids.tolist(), others):
            if client not in online_from:
                online_from[client] = fleet.next_online(client, self.now)
                if online_from[client] <= self.now:
                    invited.append(client)
                if len(invited) == count:
                    break
        if not invited:
            self.now = min(online_from.values())
            invited = [client for client, time in online_from.items() if time == self.now][:count]
        return np.sort(invited)


class DeadlineClock(SamplingClock):
    """Simulates a server that ends a round at a deadline, or when enough updates have arrived.

    Arrival times are computed before training, so no computation is spent on dropped clients.
    """

    def _initialize(self) -> None:
        super()._initialize()
        fleet = self.fleet
        deadline = fleet.settings.deadline
        if not deadline:
            return
        # Reject a deadline that no client can meet.
        fastest = math.inf
        for client in range(len(fleet.samples)):
            if fleet.samples[client] and fleet.device(client).availability:
                fastest = min(fastest, self._shortest_trip(client))
                if fastest <= deadline * TOLERANCE:
                    return
        raise SimulationError(
            f"devices.deadline={deadline:g}: no client can meet it, because the fastest needs "
            f"{fastest:.4g} s per round; raise the deadline, or lower local.epochs or "
            "local.steps"
        )

    def _shortest_trip(self, client: int) -> float:
        """Return the shortest time in which a client can download, train and upload, in seconds.

        Training counts as one mini-batch if the server accepts partial work, and otherwise in full.
        """
        fleet = self.fleet
        work = self.workload
        device = self.fleet.device(client)
        step_limit = 1 if fleet.settings.late == "partial" else None
        samples = fleet.processed(client, step_limit)
        # A random slowdown may not recur, so the nominal speed counts if round 1 is slower.
        speed = max(device.speed, fleet.speed(client, 1))
        seconds = 2 * device.latency + work.passes * work.gradient_flops * samples / speed
        seconds += work.model_bytes / min(device.download, fleet.server_rate)
        return float(seconds + work.message_bytes / min(device.upload, fleet.server_rate))

    def _plan(self, step: Step) -> Step:
        """Time the round, advance `now` to its end, and keep the clients that answer in time."""
        settings = self.fleet.settings
        wanted = len(step.cohort.ids)
        # `TOLERANCE` keeps a rounding error in the product from inviting one more client.
        ids = self._invite(step, math.ceil(wanted * settings.over_selection / TOLERANCE))
        step = self._with_cohort(step, ids)
        closing = self.now + (settings.deadline or math.inf)
        step, trip, trained_fully = self._time_trips(step, ids, closing)

        # The round ends with the first `wanted` arrivals, or at the deadline. Equal arrival times
        # are ordered at random, so that low IDs are not favoured.
        ties = self.fleet.stream("ties", step.round).random(len(ids))
        earliest = np.sort(np.lexsort((ties, trip.arrived))[:wanted])  # Positions in `ids`
        self.now = float(min(closing, trip.arrived[earliest].max()))
        accepted = earliest[trip.arrived[earliest] <= closing * TOLERANCE]

        self._record_trip(ids, trip, self.now)
        late = len(ids) - int(trained_fully[accepted].sum())  # Partial work counts as late too.
        self.columns = {"late_clients": late, "active_clients": len(accepted)}  # for the results
        if not len(accepted):
            # The model stays as it is: the server "averages" the copy of one client, which neither
            # trains nor sends a message.
            no_messages = SparseVector(step.cohort.size, ids[:0], ids[:0])
            return self._with_cohort(step, ids[:1]).replace(train=False, messages=no_messages)
        return self._with_cohort(step, ids[accepted]).replace(step_limits=step.step_limits)

    def _time_trips(
        self, step: Step, ids: np.ndarray, closing: float
    ) -> tuple[Step, RoundTrip, np.ndarray]:
        """Compute when each client ends its download, training and upload, starting `now`.

        With `devices.late=partial`, clients take fewer local steps in order to arrive by the time
        `closing`. Return the plan with any such limits, the times, and a mask of the clients whose
        training is not shortened.
        """
        work = self.workload
        start = np.full(len(ids), self.now)
        received = self._download(ids, start, work.model_bytes)
        fully_computed = received + self._compute_seconds(step, ids, work)
        computed = fully_computed
        arrived = self._upload(step, ids, computed, work)
        if self.fleet.settings.late == "partial" and arrived.max() > closing * TOLERANCE:
            step = step.replace(step_limits=self._affordable_steps(step, ids, closing - received))
            computed = received + self._compute_seconds(step, ids, work)
            arrived = self._upload(step, ids, computed, work)
        return step, RoundTrip(start, received, computed, arrived), computed == fully_computed

    def _affordable_steps(self, step: Step, ids: np.ndarray, seconds: np.ndarray) -> SparseVector:
        """Return how many local steps each client can take and still upload within `seconds`.

        The result is at least 1, and assumes that all clients upload at the same time.
        """
        fleet = self.fleet
        work = self.workload
        devices = self.fleet.devices(ids)
        upload = work.message_bytes / np.minimum(devices.upload, fleet.server_rate / len(ids))
        flops = (seconds - upload - devices.latency) * self._speeds(step, ids)
        steps = fleet.steps_within(ids, flops / ((work.passes or 1) * work.gradient_flops))
        return SparseVector(step.cohort.size, ids, np.maximum(1, steps))

    def _advance(self, step: Step, ids: np.ndarray, measured: Workload) -> float:
        return self.now  # `_plan` has already advanced the time.
