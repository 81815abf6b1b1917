"""Simulate a synchronous server that replaces offline clients or stops waiting for stragglers.

The communication protocol plans each round as a `Step`, with a cohort of sampled clients. The two
clocks here change that cohort before the round is executed. `SamplingClock` replaces offline
clients. `DeadlineClock` also predicts when each update arrives, and drops those that come too late.

Times are simulated seconds since the start of the run, and a clock's `now` is the current one.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from itertools import chain

import numpy as np

from fedscale.core.payload import ClientStats
from fedscale.core.steps.mixing import SparseVector
from fedscale.core.steps.step import Step
from fedscale.regimes.base import Regime
from fedscale.regimes.timing.fleet import SimulationError, Workload
from fedscale.regimes.timing.synchronous import RoundTrip, SynchronousClock

TOLERANCE = 1 + 1e-12
"""A factor that absorbs rounding errors, so that an update due exactly at the deadline counts."""


class SamplingClock(SynchronousClock):
    """Simulates the timing of a synchronous server that samples only online clients."""

    def steps(self, client_stats: ClientStats, start: int) -> Iterator[Step]:
        """Yield each round's plan (a `Step`), with offline or late clients replaced or removed."""
        steps = super().steps(client_stats, start)  # the protocol's own plans
        # `step.cohort` is a sparse mask over all clients, and its `ids` are the sampled ones.
        return (self._plan(step) if len(step.cohort.ids) else step for step in steps)

    def _plan(self, step: Step) -> Step:
        """Return the round's plan with its offline clients replaced by online ones."""
        online_ids = self._invite(step, len(step.cohort.ids))
        return self._with_cohort(step, online_ids)

    def _with_cohort(self, step: Step, ids: np.ndarray) -> Step:
        """Return the protocol's plan of the same round with the clients `ids`."""
        cohort = SparseVector(step.cohort.size, ids, np.ones(len(ids), bool))
        # These clocks are used only with protocols that implement `_cohort_step`, which computes
        # the aggregation weights and messages of a given cohort.
        regime: Regime = self.run.regime
        return regime._cohort_step(self.run, self.client_stats, step.round, cohort)

    def _invite(self, step: Step, count: int) -> np.ndarray:
        """Select up to `count` online clients for a round, preferring those already sampled.

        If all clients are offline, advance the simulated time until one comes online.
        """
        fleet = self.fleet  # the simulated devices of all clients
        invited = []
        online_from: dict[int, float] = {}  # when each client that was asked is next online
        # The sampled clients are asked first, and then all clients in a random order.
        everyone = fleet.shuffled(fleet.stream("invitations", step.round))
        for client in chain(step.cohort.ids.tolist(), everyone):
            if client in online_from:
                continue
            online_from[client] = fleet.next_online(client, self.now)
            if online_from[client] <= self.now:
                invited.append(client)
            if len(invited) == count:
                break
        if invited:
            return np.sort(invited)

        self.now = min(online_from.values())
        first_online = [client for client, time in online_from.items() if time == self.now]
        return np.sort(first_online[:count])


class DeadlineClock(SamplingClock):
    """Simulates a server that ends a round at a deadline, or when enough updates have arrived.

    Arrival times are computed before training, so no computation is spent on dropped clients.
    """

    def _initialize(self) -> None:
        """Set up the clock, and reject a deadline that no client can meet."""
        super()._initialize()
        fleet = self.fleet
        deadline = fleet.settings.deadline  # `settings` holds the run's `devices.*` settings.
        if not deadline:
            return
        fastest_seconds = math.inf
        for client in range(len(fleet.samples)):  # `samples` has each client's training set size.
            can_train = fleet.samples[client] and fleet.device(client).availability
            if not can_train:
                continue
            fastest_seconds = min(fastest_seconds, self._shortest_trip(client))
            if fastest_seconds <= deadline * TOLERANCE:
                return
        raise SimulationError(
            f"devices.deadline={deadline:g}: no client can meet it, because the fastest needs "
            f"{fastest_seconds:.4g} s per round; raise the deadline, or lower local.epochs or "
            "local.steps"
        )

    def _shortest_trip(self, client: int) -> float:
        """Return the shortest time in which a client can download, train and upload, in seconds.

        Training counts as one mini-batch if the server accepts partial work, and otherwise in full.
        """
        fleet = self.fleet
        workload = self.workload  # the operations and bytes of one local update
        device = fleet.device(client)  # Its rates are in FLOP/s and bytes/s.
        batch_limit = 1 if fleet.settings.late == "partial" else None
        trained_samples = fleet.processed(client, batch_limit)  # over all epochs
        # `fleet.speed` gives the speed in round 1, including that round's random slowdown. Another
        # round may have no slowdown, so the nominal speed is used if it is higher.
        speed = max(device.speed, fleet.speed(client, 1))
        # `passes` counts the training loops per update, and `gradient_flops` is per sample.
        training_seconds = workload.passes * workload.gradient_flops * trained_samples / speed
        download_seconds = workload.model_bytes / min(device.download, fleet.server_rate)
        upload_seconds = workload.message_bytes / min(device.upload, fleet.server_rate)
        return float(2 * device.latency + training_seconds + download_seconds + upload_seconds)

    def _plan(self, step: Step) -> Step:
        """Time the round, advance `now` to its end, and keep the clients that answer in time."""
        settings = self.fleet.settings
        num_wanted = len(step.cohort.ids)
        # In floating point, 50 × 1.1 is slightly above 55. Dividing by `TOLERANCE` keeps such a
        # product from being rounded up to 56.
        ids = self._invite(step, math.ceil(num_wanted * settings.over_selection / TOLERANCE))
        invited_step = self._with_cohort(step, ids)
        deadline_time = self.now + (settings.deadline or math.inf)
        timed_step, trip, trained_fully = self._time_trips(invited_step, ids, deadline_time)

        # `lexsort` sorts by its last key, the arrival time, and breaks ties by the random numbers,
        # so that low IDs are not favoured.
        tie_breakers = self.fleet.stream("ties", timed_step.round).random(len(ids))
        positions_by_arrival = np.lexsort((tie_breakers, trip.arrived))
        earliest_positions = np.sort(positions_by_arrival[:num_wanted])
        earliest_arrivals = trip.arrived[earliest_positions]
        accepted_positions = earliest_positions[earliest_arrivals <= deadline_time * TOLERANCE]
        # The round ends once the wanted updates have arrived, or at the deadline if that is sooner.
        self.now = float(min(deadline_time, earliest_arrivals.max()))
        self._record_trip(ids, trip, self.now)  # This logs the times for the report's timeline.

        # Every invited client is late, unless the server accepts its complete update.
        num_late = len(ids) - int(trained_fully[accepted_positions].sum())
        # The base class adds `columns` to the round's results.
        self.columns = {"late_clients": num_late, "active_clients": len(accepted_positions)}
        if not len(accepted_positions):
            return self._idle_round(timed_step, ids)
        accepted_step = self._with_cohort(timed_step, ids[accepted_positions])
        # A new plan has no `step_limits`, so any limits from `_time_trips` are carried over.
        return accepted_step.replace(step_limits=timed_step.step_limits)

    def _idle_round(self, step: Step, ids: np.ndarray) -> Step:
        """Return the plan of a round that leaves the global model unchanged.

        The aggregation weights must sum to 1, so the cohort cannot be empty. It consists of the
        first client in `ids`, which neither trains nor sends a message.
        """
        empty = ids[:0]
        no_messages = SparseVector(step.cohort.size, ids=empty, values=empty)
        return self._with_cohort(step, ids[:1]).replace(train=False, messages=no_messages)

    def _time_trips(
        self, step: Step, ids: np.ndarray, deadline_time: float
    ) -> tuple[Step, RoundTrip, np.ndarray]:
        """Compute when each client ends its download, training and upload, starting `now`.

        With `devices.late=partial`, clients train on fewer mini-batches in order to arrive by the
        `deadline_time`.

        Returns:
            The round's plan, whose `step_limits` hold any such limits on mini-batches; the times,
            with one element per client; and a mask of the clients whose training is not shortened.
        """
        workload = self.workload
        start = np.full(len(ids), self.now)
        received = self._download_ends(ids, start, workload.model_bytes)
        fully_computed = received + self._compute_seconds(step, ids, workload)
        computed = fully_computed
        arrived = self._upload_ends(step, ids, computed, workload)
        if self.fleet.settings.late == "partial" and arrived.max() > deadline_time * TOLERANCE:
            limits = self._affordable_batches(step, ids, deadline_time - received)
            step = step.replace(step_limits=limits)
            computed = received + self._compute_seconds(step, ids, workload)
            arrived = self._upload_ends(step, ids, computed, workload)
        trained_fully = computed == fully_computed
        return step, RoundTrip(start, received, computed, arrived), trained_fully

    def _affordable_batches(self, step: Step, ids: np.ndarray, seconds: np.ndarray) -> SparseVector:
        """Return how many mini-batches each client can train on and still upload within `seconds`.

        The result is at least 1.
        """
        fleet = self.fleet
        workload = self.workload
        devices = fleet.devices(ids)
        # All clients are assumed to upload at the same time, and to share the server's bandwidth.
        upload_rates = np.minimum(devices.upload, fleet.server_rate / len(ids))
        upload_seconds = workload.message_bytes / upload_rates
        training_seconds = seconds - upload_seconds - devices.latency
        available_flops = training_seconds * self._speeds(step, ids)
        # `passes` is 0 for an update without training, which must not cause a division by zero.
        flops_per_sample = (workload.passes or 1) * workload.gradient_flops
        # `steps_within` converts each client's number of samples into whole mini-batches.
        batches = fleet.steps_within(ids, available_flops / flops_per_sample)
        return SparseVector(step.cohort.size, ids, np.maximum(1, batches))

    def _advance(self, step: Step, ids: np.ndarray, measured: Workload) -> float:
        """Keep the time unchanged after a round is executed, since `_plan` has advanced it."""
        return self.now
