"""Simulate the order and timing of model exchanges in asynchronous gossip (AD-PSGD).

Each client alternates between two events. At COMPUTED, it has finished its local training and
contacts its neighbours. At ARRIVED, that exchange has ended, and the client starts to train again.
A `Meeting` records one such exchange.

The clock trains no models. Its method `_plan` simulates the events of one round, which has as many
exchanges as there are clients, and returns them as a `Step` for the engine to execute. The step is
divided into waves, which are groups of exchanges that do not depend on each other.
"""

from __future__ import annotations

import math
from typing import Any, ClassVar, NamedTuple, cast

import numpy as np

from fedscale.core.steps.mixing import Mixing
from fedscale.core.steps.step import Step
from fedscale.core.steps.waves import GossipWave, count_clients, uniform_step
from fedscale.regimes.asynchronous import AsyncGossip
from fedscale.regimes.graphs.rounds import gossip_matrix
from fedscale.regimes.timing.events import ARRIVED, COMPUTED, EventClock
from fedscale.store.checkpoints.timeline import COMPUTING, RECEIVING, SENDING


class Meeting(NamedTuple):
    """One model exchange in asynchronous gossip, started by a client that finished training.

    It records that client, the neighbours contacted, and the neighbours' mixing weights.
    """

    client: int
    partners: list[int]
    weights: list[float]


class AsyncGossipClock(EventClock):
    """Simulates asynchronous gossip: each client alternates training and model exchanges.

    An exchange takes effect when it ends.

    Neighbours answer in the background without interrupting their own training. Messages
    queue at each client's upload and download link.

    Attributes:
        link_free: when each client's (download, upload) link has carried its queued messages.
    """

    saved_attributes: ClassVar[tuple[str, ...]] = (*EventClock.saved_attributes, "link_free")

    def _initialize(self) -> None:
        super()._initialize()
        regime = cast(AsyncGossip, self.run.regime)
        # With `in_pairs`, a client and one neighbour both average their two models. Otherwise, the
        # client downloads the models of all its neighbours and changes only its own.
        self.in_pairs = regime.in_pairs(self.run)
        self.clients = self.run.data.clients
        self.link_free = [[0.0] * self.clients, [0.0] * self.clients]
        # `fleet` holds the clients' simulated devices. `processed` is the number of samples that
        # each client trains on in one local update, which determines the update's duration.
        self.processed = self.fleet.processed(np.arange(self.clients))
        # A client without data would exchange models without any pause. It therefore waits as if it
        # had as many samples as the largest client.
        self.processed[self.processed == 0] = self.processed.max()
        for client in range(self.clients):
            self._schedule_training(client)

    def _schedule_training(self, client: int) -> None:
        """Schedule the end of a client's next local update, unless it is never online."""
        start = self.fleet.next_online(client, self.now)  # This is inf if it is never online.
        if start < math.inf:
            training_seconds = self._start_update(client, samples=self.processed[client])
            end = start + training_seconds
            # The timeline logs activities for figures. A client without samples only waits.
            if self.fleet.samples[client]:
                self.timeline.add(client, COMPUTING, start, end)
            self._push(end, COMPUTED, client)  # `_push` queues an event for the time `end`.

    def _plan(self, round: int) -> Step:
        """Handle events until the round has enough exchanges, and return its plan."""
        # This is the graph's sparse mixing matrix in this round, with all clients active.
        matrix = gossip_matrix(self.run, np.ones(self.clients, bool), round)
        meetings: list[Meeting] = []
        while len(meetings) < self.clients:
            # `_pop` removes the earliest event from the queue and advances `self.now` to its time.
            kind, client, details = self._pop()
            if kind == COMPUTED:
                self._start_meeting(client, matrix)
            else:  # ARRIVED
                partners, weights = details
                meetings.append(Meeting(client, partners, weights))
                self._schedule_training(client)
        # `columns` are added to the round's results. "rho" measures how fast a round's mixing
        # matrix mixes. It stays empty, because the exchanges do not apply `matrix` as a whole.
        self.columns = {"rho": None, "active_clients": len(meetings)}
        groups = self._group_into_waves(meetings)
        waves = [self._wave(round, index, group) for index, group in enumerate(groups)]
        # The outer step only counts the round's trainers and messages. Its waves do the work.
        summary = self._step(round, index=0, meetings=meetings)
        return summary.replace(waves=waves)

    def _start_meeting(self, client: int, matrix: Any) -> None:
        """Start a client's model exchange and schedule the event for its completion.

        The client contacts all of its online neighbours, or a random one in pairwise gossip.
        """
        fleet = self.fleet
        # The client's row of the mixing matrix, which is in CSR format
        row = slice(matrix.indptr[client], matrix.indptr[client + 1])
        links = zip(matrix.indices[row].tolist(), matrix.data[row].tolist(), strict=True)
        online_weights = {
            neighbour: weight
            for neighbour, weight in links
            if neighbour != client and fleet.next_online(neighbour, self.now) <= self.now
        }
        if self.in_pairs and online_weights:
            chosen = list(online_weights)[self.rng.integers(len(online_weights))]
            weight_by_partner = {chosen: 0.5}  # Both get the mean of the two models.
        else:
            weight_by_partner = online_weights

        # The exchange ends when its slowest transfer does, plus the latencies of both devices.
        download_end = self._transfer(client, upload=False, messages=len(weight_by_partner))
        end = self.now
        for partner in weight_by_partner:
            ends = [download_end, self._transfer(partner, upload=True)]
            if self.in_pairs:  # The client also sends its model to the partner.
                ends += [self._transfer(client, upload=True), self._transfer(partner, upload=False)]
            end = max(end, max(ends) + fleet.device(client).latency + fleet.device(partner).latency)
        self.timeline.add(client, SENDING if self.in_pairs else RECEIVING, self.now, end)
        # The details are the partners and their weights. They are lists, because the queue is
        # checkpointed as JSON.
        details = [list(weight_by_partner), list(weight_by_partner.values())]
        self._push(end, ARRIVED, client, details)

    def _transfer(self, client: int, upload: bool, messages: int = 1) -> float:
        """Queue messages at one of a client's links, and return when they have passed it."""
        device = self.fleet.device(client)
        downloads_free, uploads_free = self.link_free
        free = uploads_free if upload else downloads_free
        rate = device.upload if upload else device.download
        free[client] = max(self.now, free[client]) + messages * self.workload.message_bytes / rate
        return float(free[client])

    def _group_into_waves(self, meetings: list[Meeting]) -> list[list[Meeting]]:
        """Group gossip exchanges into consecutive waves that can each run in parallel.

        If one exchange changes a model that another uses, the later exchange goes into a later
        wave.
        """
        waves: list[list[Meeting]] = []
        # `after_write[u]` is the index of the first wave after the last one that changes the model
        # of client u. `after_read[u]` is the same for the last wave that reads this model.
        after_write = [0] * self.clients
        after_read = [0] * self.clients
        for meeting in meetings:
            read_clients = [meeting.client, *meeting.partners]
            written_clients = read_clients if self.in_pairs else [meeting.client]
            # The exchange must follow all writes of what it reads, and all reads of what it writes.
            index = max(
                *(after_write[u] for u in read_clients), *(after_read[u] for u in written_clients)
            )
            if index == len(waves):
                waves.append([])
            waves[index].append(meeting)
            for client in read_clients:
                after_read[client] = max(after_read[client], index + 1)
            for client in written_clients:
                after_write[client] = index + 1
        return waves

    def _step(self, round: int, index: int, meetings: list[Meeting]) -> Step:
        """Return a `Step` that says who trains in `meetings` and how many messages clients send.

        `index` is the number of the wave, or 0 for the step that summarizes a whole round.
        """
        senders = [partner for meeting in meetings for partner in meeting.partners]
        if self.in_pairs:
            senders += [meeting.client for meeting in meetings if meeting.partners]
        trainers = [meeting.client for meeting in meetings]
        # `uniform_step` marks the trainers as active and gives them equal aggregation weights,
        # which `_wave` replaces. `count_clients` counts how often each client is in `senders`.
        step = uniform_step(round, self.clients, trainers, index)
        return step.replace(messages=count_clients(self.clients, senders))

    def _wave(self, round: int, index: int, meetings: list[Meeting]) -> GossipWave:
        """Return a wave of exchanges with the mixing matrix that performs all of them."""
        from scipy.sparse import csr_array, diags_array

        # Each link is (receiver, sender, weight).
        links = [
            (meeting.client, partner, weight)
            for meeting in meetings
            for partner, weight in zip(meeting.partners, meeting.weights, strict=True)
        ]
        if self.in_pairs:
            links += [(partner, client, weight) for client, partner, weight in links]
        table = np.array(links).reshape(-1, 3)  # (links, 3), even if there are no links
        receivers, senders = table[:, :2].T.astype(np.int64)
        neighbour_weights = csr_array(
            (table[:, 2], (receivers, senders)), shape=(self.clients, self.clients)
        )
        # The diagonal holds the weight of each client's own model, so that every row sums to 1.
        weights = Mixing.of(neighbour_weights + diags_array(1 - neighbour_weights.sum(axis=1)))
        step = self._step(round, index, meetings).replace(weights=weights)
        # The wave's receivers are the clients that aggregate. They include all clients that have
        # trained (`step.cohort.ids`), even those that found no partner.
        return GossipWave(step, receivers=np.union1d(step.cohort.ids, receivers))
