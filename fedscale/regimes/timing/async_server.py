"""Simulate when client updates reach an asynchronous server (FedBuff and FedAsync).

The simulation has three kinds of events. At STARTED, the server sends its model to idle clients. At
COMPUTED, a client has finished training and begins its upload. At ARRIVED, that upload has ended.
Once a buffer of client updates has arrived, the server aggregates them into the next version of the
global model. This is called a server update.

The clock trains no models. Its method `_plan` simulates the events of one round and returns them as
a `Step` for the engine to execute. The step is divided into waves, which are groups of clients that
can train in parallel.
"""

from __future__ import annotations

import math
from typing import ClassVar, NamedTuple, cast

import numpy as np

from fedscale.core.steps.step import Step
from fedscale.core.steps.waves import ServerWave, uniform_step
from fedscale.regimes.asynchronous import AsyncServer
from fedscale.regimes.timing.events import ARRIVED, COMPUTED, STARTED, EventClock
from fedscale.store.checkpoints.timeline import COMPUTING, RECEIVING, SENDING

_OUTGOING, _INCOMING = range(2)
"""The positions of the server's two links in `AsyncServerClock.link_free`."""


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

    # A checkpoint stores these attributes.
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
        self._push(0.0, STARTED)  # `_push` queues an event for the given time.

    def _plan(self, round: int) -> Step:
        """Handle the events of one round, and return its plan."""
        # A FedBuff round is one server update with a buffer of several client updates. A FedAsync
        # round is several server updates, each with a single client update.
        num_server_updates, buffer_size = self._regime.round_shape(self.run)
        # A client is busy from the start of its download until its update has been aggregated. When
        # a round begins, the busy clients are therefore those that have an event in the queue. An
        # event is the list [time, kind, tie-breaker, client, base]. A STARTED event concerns no
        # client and has the placeholder −1, which does no harm in this set.
        busy = {client for _time, _kind, _tie_breaker, client, _base in self.queue}
        buffers = []
        for _ in range(num_server_updates):
            buffer = [self._next_arrival(busy) for _ in range(buffer_size)]
            buffers.append(sorted(buffer))  # This sorts the arrivals by client ID.
            # The server aggregates the buffer, after which its clients are idle again.
            busy -= {arrival.client for arrival in buffer}
            self.version += 1
        arrivals = [arrival for buffer in buffers for arrival in buffer]
        staleness = sum(arrival.version - arrival.base for arrival in arrivals) / len(arrivals)
        # `columns` are added to the round's results.
        self.columns = {"staleness": staleness, "active_clients": len(arrivals)}
        clients = [arrival.client for arrival in arrivals]
        # `uniform_step` returns a plan in which the given clients train. This one summarizes the
        # whole round. The engine executes its waves, each of which has a plan of its own.
        step = uniform_step(round, self.run.data.clients, clients)
        return step.replace(waves=self._waves(round, buffers))

    def _next_arrival(self, busy: set[int]) -> Arrival:
        """Handle events until an update arrives. Clients that start are added to `busy`."""
        while self.queue:
            # `_pop` removes the earliest event from the queue and advances `self.now` to its time.
            kind, client, base = self._pop()
            if kind == STARTED:
                self._fill_vacancies(busy)
            elif kind == COMPUTED:
                arrival_time = self._transfer(client, upload=True)
                self._push(arrival_time, ARRIVED, client, base)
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
        fleet = self.fleet  # The clients' simulated devices
        retry_at = math.inf  # It stays infinite if no idle client will come online later.
        for client in fleet.shuffled(self.rng):
            available_at = math.inf if client in busy else fleet.next_online(client, self.now)
            if available_at > self.now:
                retry_at = min(retry_at, available_at)
                continue
            download_end = self._transfer(client, upload=False)
            # `processed` returns the number of samples in the client's local update, and
            # `_start_update` returns the simulated time that training on them takes.
            training_seconds = self._start_update(client, samples=fleet.processed(client))
            training_end = download_end + training_seconds
            self.timeline.add(client, COMPUTING, download_end, training_end)
            self._push(training_end, COMPUTED, client, self.version)
            busy.add(client)
            self.vacancies -= 1
            if not self.vacancies:
                return
        if retry_at < math.inf:
            is_scheduled = any(
                time == retry_at and kind == STARTED for time, kind, *_ in self.queue
            )
            if not is_scheduled:
                self._push(retry_at, STARTED)

    def _transfer(self, client: int, upload: bool) -> float:
        """Simulate a client's upload or download starting now, and return its arrival time.

        The transfer queues behind earlier transfers that use the server's bandwidth.
        """
        # The rates of the device and the server are in bytes per second.
        device = self.fleet.device(client)
        workload = self.workload
        num_bytes = workload.message_bytes if upload else workload.model_bytes
        link = _INCOMING if upload else _OUTGOING
        server_done = max(self.now, self.link_free[link]) + num_bytes / self.fleet.server_rate
        self.link_free[link] = server_done
        device_done = self.now + num_bytes / (device.upload if upload else device.download)
        # The slower of the two ends determines when the transfer is complete.
        arrival = float(max(server_done, device_done) + device.latency)
        self.timeline.add(client, SENDING if upload else RECEIVING, self.now, arrival)
        return arrival

    def _waves(self, round: int, buffers: list[_Buffer]) -> list[ServerWave]:
        """Return the waves that train and aggregate the client updates of a round's `buffers`."""
        groups = _group_by_wave(buffers)
        # Each wave needs to know which model versions the server must keep after it. After the last
        # wave, these are the starting models of the clients that are still training or uploading.
        in_use = frozenset(
            base for _time, kind, _tie_breaker, _client, base in self.queue if kind != STARTED
        )
        # An earlier wave must also keep the starting models of all waves after it. The waves are
        # therefore built from the last to the first, and each one adds its starting models.
        waves = []
        for index in reversed(range(len(groups))):
            wave = self._make_wave(round, index, groups[index], in_use)
            waves.append(wave)
            in_use = in_use | set(wave.bases.tolist())
        return waves[::-1]

    def _make_wave(
        self, round: int, index: int, group: list[_Buffer], in_use: frozenset[int]
    ) -> ServerWave:
        """Return wave `index` of a round, which trains and aggregates the buffers in `group`.

        `in_use` has the model versions that the server must keep after this wave.
        """
        arrivals = sorted(arrival for buffer in group for arrival in buffer)
        ids, bases, versions = np.array(arrivals).T  # The three fields of `Arrival`, as arrays
        staleness = (versions - bases).tolist()
        staleness_weights = np.array([self._regime.weight(age) for age in staleness])
        ids_by_buffer = [np.array([arrival.client for arrival in buffer]) for buffer in group]
        return ServerWave(
            step=uniform_step(round, self.run.data.clients, ids, wave=index),
            version=_version_before(group),
            bases=bases,
            scales=staleness_weights,
            buffers=ids_by_buffer,
            in_use=in_use,
            # FedBuff's clients upload the change of their model, and FedAsync's the model.
            uploads_changes=self._regime._uploads_changes,
        )


def _group_by_wave(buffers: list[_Buffer]) -> list[list[_Buffer]]:
    """Group consecutive buffers whose clients can train in parallel.

    A buffer joins a group if all its clients start from models that exist before the group begins.
    For example, let a group begin at version 5. A buffer whose clients start from the versions 3
    and 5 joins it. A buffer with a client that starts from version 6 begins a new group, because
    that model does not exist until the current group has been aggregated.
    """
    groups: list[list[_Buffer]] = []
    for buffer in buffers:
        newest_base = max(arrival.base for arrival in buffer)
        if groups and newest_base <= _version_before(groups[-1]):
            groups[-1].append(buffer)
        else:
            groups.append([buffer])
    return groups


def _version_before(group: list[_Buffer]) -> int:
    """Return the server's model version before it aggregates the first buffer of a group."""
    first_buffer = group[0]
    return first_buffer[0].version  # All arrivals in a buffer have the same `version`.
