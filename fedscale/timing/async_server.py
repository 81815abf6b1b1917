"""Simulate when client updates reach an asynchronous server (FedBuff and FedAsync).

The clock only plans: `_plan` returns a round as a `Step`, which the engine then executes in waves,
that is, batches of clients that can train in parallel. `fleet` holds the clients' simulated
devices, and `timeline` logs their activities for figures.

An event in `queue` is [time, kind, tie-breaker, client, version of the client's starting model]. At
STARTED, the server sends its model to idle clients. At COMPUTED, a client has trained and begins
its upload, which ends at ARRIVED.
"""

from __future__ import annotations

import math
from typing import ClassVar, NamedTuple, cast

import numpy as np

from fedscale.records.timeline import COMPUTING, RECEIVING, SENDING
from fedscale.regimes.asynchronous import AsyncServer
from fedscale.steps.step import Step
from fedscale.steps.waves import ServerWave, uniform_step
from fedscale.timing.events import ARRIVED, COMPUTED, STARTED, EventClock


class Arrival(NamedTuple):
    """A client update that has reached the asynchronous server.

    `base` is the global model version from which the client trained, and `version` is the server's
    version on arrival. Their difference is the update's staleness.
    """

    client: int
    base: int
    version: int


_Buffer = list[Arrival]
"""The client updates that one server update aggregates."""


class AsyncServerClock(EventClock):
    """Simulates the timing of an asynchronous server (FedBuff or FedAsync).

    Whenever an update arrives, the server asks a random idle client to start training. A client is
    not asked again while its previous update is still waiting to be aggregated.

    Attributes:
        version: the number of server updates so far.
        vacancies: the number of clients that the server still has to start.
        link_free: when the server's outgoing and incoming links become free.
    """

    saved_attributes: ClassVar[tuple[str, ...]] = (
        *EventClock.saved_attributes,
        "version",
        "vacancies",
        "link_free",
    )

    @property
    def _regime(self) -> AsyncServer:
        return cast(AsyncServer, self.run.regime)

    def _initialize(self) -> None:
        super()._initialize()
        self.version = 0
        self.link_free = [0.0, 0.0]
        self.vacancies = self._regime.concurrent_clients(self.run)
        self._push(0.0, STARTED)

    def _plan(self, round: int) -> Step:
        server_updates, buffer_size = self._regime.round_shape(self.run)
        # A client is busy from the start of its download until its update has been aggregated.
        busy = {client for _, _, _, client, _ in self.queue}
        buffers = []
        for _ in range(server_updates):
            buffers.append(sorted(self._next_arrival(busy) for _ in range(buffer_size)))
            busy -= {arrival.client for arrival in buffers[-1]}
            self.version += 1
        arrivals = [arrival for buffer in buffers for arrival in buffer]
        staleness = sum(arrival.version - arrival.base for arrival in arrivals) / len(arrivals)
        # `columns` are added to the round's results.
        self.columns = {"staleness": staleness, "active_clients": len(arrivals)}
        clients = [arrival.client for arrival in arrivals]
        step = uniform_step(round, self.run.data.clients, clients)
        return step.replace(waves=self._waves(round, buffers))

    def _next_arrival(self, busy: set[int]) -> Arrival:
        """Handle events until an update arrives. Clients that start are added to `busy`."""
        while self.queue:
            kind, client, base = self._pop()
            if kind == STARTED:
                self._fill_vacancies(busy)
            elif kind == COMPUTED:
                self._push(self._transfer(client, upload=True), ARRIVED, client, base)
            else:  # ARRIVED
                self.vacancies += 1
                self._push(self.now, STARTED)
                return Arrival(client, base, self.version)
        raise self.fleet.error(
            "too few clients are ever available to fill the server's buffer of updates; lower "
            "regime.buffer or give more clients an availability above 0"
        )

    def _fill_vacancies(self, busy: set[int]) -> None:
        """Start training on random idle clients until the target concurrency is reached.

        If too few clients are online, schedule another attempt for when the next client comes
        online.
        """
        if not self.vacancies:
            return
        fleet = self.fleet
        retry_at = math.inf  # It stays infinite if no idle client will come online later.
        for client in fleet.shuffled(self.rng):
            available_at = math.inf if client in busy else fleet.next_online(client, self.now)
            if available_at > self.now:
                retry_at = min(retry_at, available_at)
                continue
            received = self._transfer(client, upload=False)
            training_seconds = self._start_update(client, samples=fleet.processed(client))
            computed = received + training_seconds
            self.timeline.add(client, COMPUTING, received, computed)
            self._push(computed, COMPUTED, client, self.version)
            busy.add(client)
            self.vacancies -= 1
            if not self.vacancies:
                return
        if retry_at < math.inf:
            is_scheduled = any(event[:2] == [retry_at, STARTED] for event in self.queue)
            if not is_scheduled:
                self._push(retry_at, STARTED)

    def _transfer(self, client: int, upload: bool) -> float:
        """Simulate a client's upload or download starting now, and return its arrival time.

        The transfer queues behind earlier transfers that use the server's bandwidth.
        """
        device = self.fleet.device(client)
        work = self.workload
        size = work.message_bytes if upload else work.model_bytes
        # As an index, False selects the server's outgoing link, and True its incoming link.
        server_done = max(self.now, self.link_free[upload]) + size / self.fleet.server_rate
        self.link_free[upload] = server_done
        device_done = self.now + size / (device.upload if upload else device.download)
        arrival = float(max(server_done, device_done) + device.latency)
        self.timeline.add(client, SENDING if upload else RECEIVING, self.now, arrival)
        return arrival

    def _waves(self, round: int, buffers: list[_Buffer]) -> list[ServerWave]:
        """Return the waves that train and aggregate the client updates of a round's `buffers`."""
        groups = _group_by_wave(buffers)
        # After each wave, the server must keep the model versions `in_use`: those from which
        # unfinished clients or later waves start. The waves are therefore built from last to first.
        in_use = frozenset(base for _, kind, _, _, base in self.queue if kind != STARTED)
        waves = []
        for index, group in reversed(list(enumerate(groups))):
            arrivals = sorted(arrival for buffer in group for arrival in buffer)
            ids, bases, versions = np.array(arrivals).T
            staleness = (versions - bases).tolist()
            scales = np.array([self._regime.weight(age) for age in staleness])
            members = [np.array([arrival.client for arrival in buffer]) for buffer in group]
            step = uniform_step(round, self.run.data.clients, ids, index)
            version = _version_before(group)
            uploads_changes = self._regime._uploads_changes
            waves.append(ServerWave(step, version, bases, scales, members, in_use, uploads_changes))
            in_use |= set(bases.tolist())
        return waves[::-1]


def _group_by_wave(buffers: list[_Buffer]) -> list[list[_Buffer]]:
    """Group consecutive buffers whose clients can train in parallel.

    A new group starts when a client needs a global model that the current group produces.
    """
    groups: list[list[_Buffer]] = []
    for buffer in buffers:
        if groups and max(arrival.base for arrival in buffer) <= _version_before(groups[-1]):
            groups[-1].append(buffer)
        else:
            groups.append([buffer])
    return groups


def _version_before(group: list[_Buffer]) -> int:
    """Return the server's model version before it aggregates the first buffer of a group."""
    return group[0][0].version
