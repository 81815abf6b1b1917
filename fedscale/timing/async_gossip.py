"""Simulate the order and timing of model exchanges in asynchronous gossip (AD-PSGD).

The clock only plans. A round consists of as many exchanges as there are clients, and `_plan`
returns them as a `Step`, which the engine then executes in waves: groups of exchanges that do not
depend on each other. A client has two events in the queue of the base class: COMPUTED when it has
trained, and ARRIVED when its exchange has ended. `_push` queues an event, and `_pop` advances `now`
to the earliest one. `fleet` holds the clients' simulated devices, and `timeline` logs their
activities for figures.
"""

from __future__ import annotations

import math
from typing import Any, ClassVar, NamedTuple, cast

import numpy as np

from fedscale.graphs.rounds import gossip_matrix
from fedscale.records.timeline import COMPUTING, RECEIVING, SENDING
from fedscale.regimes.asynchronous import AsyncGossip
from fedscale.steps.mixing import Mixing
from fedscale.steps.step import Step
from fedscale.steps.waves import GossipWave, count_clients, uniform_step
from fedscale.timing.events import ARRIVED, COMPUTED, EventClock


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
        # In pairs, a client averages with one neighbour; otherwise it fetches all their models.
        self.in_pairs = regime.in_pairs(self.run)
        self.clients = self.run.data.clients
        self.link_free = [[0.0] * self.clients, [0.0] * self.clients]
        # The number of samples in each client's local update
        self.processed = self.fleet.processed(np.arange(self.clients))
        # A client without data pauses like the largest one, or it would exchange incessantly.
        self.processed[self.processed == 0] = self.processed.max()
        for client in range(self.clients):
            self._train(client)

    def _train(self, client: int) -> None:
        """Schedule the end of a client's next local update, unless it is never online."""
        if (start := self.fleet.next_online(client, self.now)) < math.inf:
            training_seconds = self._start_update(client, self.processed[client])
            end = start + training_seconds
            if self.fleet.samples[client]:
                self.timeline.add(client, COMPUTING, start, end)
            self._push(end, COMPUTED, client)

    def _plan(self, round: int) -> Step:
        """Handle events until the round has enough exchanges, and return its plan."""
        matrix = gossip_matrix(self.run, np.ones(self.clients, bool), round)
        meetings: list[Meeting] = []
        while len(meetings) < self.clients:
            kind, client, details = self._pop()
            if kind == COMPUTED:
                self._contact(client, matrix)
            else:  # ARRIVED
                partners, weights = details
                meetings.append(Meeting(client, partners, weights))
                self._train(client)
        # The result column "rho" describes a round's mixing matrix, which these exchanges lack.
        self.columns = {"rho": None, "active_clients": len(meetings)}
        groups = self._independent(meetings)
        waves = [self._wave(round, index, group) for index, group in enumerate(groups)]
        # The round's own step sums up all exchanges, and its waves perform them.
        return self._step(round, 0, meetings).replace(waves=waves)

    def _contact(self, client: int, matrix: Any) -> None:
        """Start a client's model exchange and schedule the event for its completion.

        The client contacts all of its online neighbours, or a random one in pairwise gossip.
        """
        fleet = self.fleet
        # The client's row of the mixing matrix, which is in CSR format
        row = slice(matrix.indptr[client], matrix.indptr[client + 1])
        links = zip(matrix.indices[row].tolist(), matrix.data[row].tolist(), strict=True)
        weights = {
            neighbour: weight
            for neighbour, weight in links
            if neighbour != client and fleet.next_online(neighbour, self.now) <= self.now
        }
        if self.in_pairs and weights:
            chosen = list(weights)[self.rng.integers(len(weights))]
            weights = {chosen: 0.5}  # Both get the mean of the two models.

        # The exchange ends when its slowest transfer does, plus the latencies of both devices.
        download_end = self._transfer(client, upload=False, messages=len(weights))
        end = self.now
        for other in weights:
            ends = [download_end, self._transfer(other, upload=True)]
            if self.in_pairs:  # The client also sends its model to the partner.
                ends += [self._transfer(client, upload=True), self._transfer(other, upload=False)]
            end = max(end, max(ends) + fleet.device(client).latency + fleet.device(other).latency)
        self.timeline.add(client, SENDING if self.in_pairs else RECEIVING, self.now, end)
        # The event holds lists, because the queue is checkpointed as JSON.
        self._push(end, ARRIVED, client, [list(weights), list(weights.values())])

    def _transfer(self, client: int, upload: bool, messages: int = 1) -> float:
        """Queue messages at one of a client's links, and return when they have passed it."""
        device = self.fleet.device(client)
        free = self.link_free[upload]  # False selects the download links, and True the uploads.
        rate = device.upload if upload else device.download
        free[client] = max(self.now, free[client]) + messages * self.workload.message_bytes / rate
        return float(free[client])

    def _independent(self, meetings: list[Meeting]) -> list[list[Meeting]]:
        """Group gossip exchanges into consecutive waves that can each run in parallel.

        If one exchange changes a model that another uses, the later exchange goes into a later
        wave.
        """
        waves: list[list[Meeting]] = []
        # For each client, the index of the first wave after the last write or read of its model.
        after_write = [0] * self.clients
        after_read = [0] * self.clients
        for meeting in meetings:
            inputs = [meeting.client, *meeting.partners]
            outputs = inputs if self.in_pairs else [meeting.client]
            # The exchange must follow all writes of its inputs, and all reads of its outputs.
            index = max(*(after_write[u] for u in inputs), *(after_read[u] for u in outputs))
            if index == len(waves):
                waves.append([])
            waves[index].append(meeting)
            for client in inputs:
                after_read[client] = max(after_read[client], index + 1)
            for client in outputs:
                after_write[client] = index + 1
        return waves

    def _step(self, round: int, index: int, meetings: list[Meeting]) -> Step:
        """Return the plan of wave `index`: who trains, and how many messages each client sends."""
        senders = [partner for meeting in meetings for partner in meeting.partners]
        if self.in_pairs:
            senders += [meeting.client for meeting in meetings if meeting.partners]
        trainers = [meeting.client for meeting in meetings]
        step = uniform_step(round, self.clients, trainers, index)
        return step.replace(messages=count_clients(self.clients, senders))

    def _wave(self, round: int, index: int, meetings: list[Meeting]) -> GossipWave:
        """Return a wave of exchanges with the mixing matrix that performs all of them."""
        from scipy.sparse import csr_array, diags_array

        links = [
            (meeting.client, partner, weight)
            for meeting in meetings
            for partner, weight in zip(meeting.partners, meeting.weights, strict=True)
        ]
        if self.in_pairs:
            links += [(partner, client, weight) for client, partner, weight in links]
        table = np.array(links).reshape(-1, 3)  # Each row is (receiver, sender, weight).
        receivers, senders = table[:, :2].T.astype(np.int64)
        others = csr_array((table[:, 2], (receivers, senders)), shape=(self.clients, self.clients))
        # A client's own model gets the weight that its partners leave.
        weights = Mixing.of(others + diags_array(1 - others.sum(axis=1)))
        step = self._step(round, index, meetings).replace(weights=weights)
        # The clients that have trained (`step.cohort`) aggregate even if they found no partner.
        return GossipWave(step, receivers=np.union1d(step.cohort.ids, receivers))
