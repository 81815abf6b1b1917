"""Simulate the duration of synchronous rounds from the clients' training and transfer times.

The engine executes a `Step`, the plan of a round, and the clock then works out how long it would
have taken. `step.mixing` holds the aggregation weights: a single `row` if a server broadcasts one
average, and otherwise a sparse `matrix`. `ids` are the step's active clients, and `fleet` holds all
simulated devices. A `Workload` holds the operations and bytes that were measured for each of `ids`.

Times are simulated seconds since the start of the run. A device's `upload` and `download` are its
rates in bytes per second.
"""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple

import numpy as np

from fedscale.records.timeline import COMPUTING, RECEIVING, SENDING
from fedscale.steps.step import Step
from fedscale.timing.clock import Clock
from fedscale.timing.fleet import Workload, queue_ends, step_samples


class RoundTrip(NamedTuple):
    """The simulated timestamps of each client's round with a server.

    They mark the start of the round and the ends of the download, local training and upload.
    """

    start: np.ndarray
    received: np.ndarray
    computed: np.ndarray
    arrived: np.ndarray


class SynchronousClock(Clock):
    """Simulates the duration of synchronous rounds.

    A server waits for all sampled clients. In gossip, each client waits for its neighbours, and in
    clustered protocols also for the slowest member of its cluster.

    Attributes:
        ready: when each client can start its next step; empty if all can start at `now`.
        link_free: when each client's download link has carried all earlier messages; empty at
            first.
    """

    saved_attributes: ClassVar[tuple[str, ...]] = ("now", "ready", "link_free")

    def _initialize(self) -> None:
        self.ready: list[float] = []
        self.link_free: list[float] = []

    def _advance(self, step: Step, ids: np.ndarray, measured: Workload) -> float:
        """Move `now` to the step's end; return the time up to which all of `ids` are simulated."""
        if not len(ids):
            return self.now
        if step.mixing.row is not None and self.run.regime.server:
            return self._advance_with_server(step, ids, measured)
        return self._advance_each_client(step, ids, measured)

    def _advance_with_server(self, step: Step, ids: np.ndarray, measured: Workload) -> float:
        """Time a round that ends when the last upload reaches the server."""
        start = self._wait_for(ids, np.full(len(ids), self.now))
        received = self._download(ids, start, measured.model_bytes)
        computed = received + self._compute_seconds(step, ids, measured)
        arrived = self._upload(step, ids, computed, measured)
        self._record_trip(ids, RoundTrip(start, received, computed, arrived))
        self.now = float(arrived.max())
        self.ready = []
        # `delays` has rows of (ID, bytes sent, bytes received, operations) for work after the
        # exchange. Here it is the server's own traffic, as to a cloud.
        if measured.delays is not None:
            sent_and_received_bytes = measured.delays[:, 1:3]
            self.now += float(sent_and_received_bytes.sum()) / self.fleet.server_rate
        return self.now

    def _advance_each_client(self, step: Step, ids: np.ndarray, measured: Workload) -> float:
        """Time a step of gossip or clusters, which each client ends at its own time."""
        ready = np.array(self.ready) if self.ready else np.full(step.cohort.size, self.now)
        start = self._wait_for(ids, ready[ids])
        ready[ids] = start + self._compute_seconds(step, ids, measured)
        self._record(ids, COMPUTING, start, ready[ids])
        # In the order "combine", a client sends its previous model while it trains.
        sending_starts = start if step.order == "combine" else ready[ids]
        if step.mixing.row is None:
            self._exchange(step, ids, sending_starts, measured, ready)
        else:  # A protocol of gossip or clusters has a step in which a server averages.
            self._relay(step, ids, sending_starts, measured, ready)
        if measured.delays is not None:
            self._add_delays(step, measured.delays, ready)
        # If a training step has messages, every client waits for the slowest one in its cluster.
        if "cluster" in self.client_stats and step.train and len(step.message_counts.ids):
            cluster = self.client_stats["cluster"]
            slowest = np.zeros(cluster.max() + 1)
            np.maximum.at(slowest, cluster, ready)
            ready = slowest[cluster]
        self.now = float(ready.max())
        self.ready = ready.tolist()
        if step.round == self.run.regime.total(self.run):  # The run's last round
            return self.now
        # Beyond this time, the first of these clients may already be in its next step.
        return float(ready[ids].min())

    def _add_delays(self, step: Step, delays: np.ndarray, ready: np.ndarray) -> None:
        """Add the time of what nodes do besides training and sending their updates to `ready`."""
        for client, sent, received, flops in delays.tolist():
            ids = np.array([int(client)])
            device = self.fleet.device(int(client))
            for activity, seconds in (
                (SENDING, sent / device.upload),
                (RECEIVING, received / device.download),
                (COMPUTING, flops / self.fleet.speed(int(client), step.round)),
            ):
                if seconds:
                    self._record(ids, activity, ready[ids], ready[ids] + seconds)
                    ready[ids] += seconds

    def _online(self, ids: np.ndarray, times: np.ndarray) -> np.ndarray:
        return np.array(list(map(self.fleet.next_online, ids.tolist(), times.tolist())))

    def _wait_for(self, ids: np.ndarray, times: np.ndarray) -> np.ndarray:
        """Return when each client is next online, at or after its entry in `times`."""
        online = self._online(ids, times)
        if np.isinf(online).any():
            raise self.fleet.error(
                f"client {ids[online.argmax()]} is never available, so the others "
                "would wait forever; give it an availability above 0"
            )
        return online

    def _speeds(self, step: Step, ids: np.ndarray) -> np.ndarray:
        return np.array([self.fleet.speed(client, step.round) for client in ids.tolist()])

    def _compute_seconds(self, step: Step, ids: np.ndarray, work: Workload) -> np.ndarray:
        """Return the duration of each client's computation in a step."""
        # The flag `describe` says that clients compute feature statistics of all their samples.
        flops = step.describe * work.forward_flops * self.fleet.samples[ids]
        if step.train:
            samples = step_samples(self.run.local, step, ids, self.fleet.samples[ids])
            # `passes` is the number of training loops per update, such as 2 for Ditto.
            flops = flops + work.passes * work.gradient_flops * samples
        return np.asarray(flops / self._speeds(step, ids))

    def _server_transfer(self, starts: np.ndarray, sizes: Any, rates: np.ndarray) -> np.ndarray:
        """Return the completion time of each transfer between a client and the server.

        A transfer is limited both by the client's bandwidth and by the server's shared bandwidth.
        """
        # `queue_ends` lets the transfers use the server's link one at a time.
        queued = queue_ends(starts, sizes / self.fleet.server_rate)
        return np.asarray(np.maximum(starts + sizes / rates, queued))

    def _download(self, ids: np.ndarray, starts: np.ndarray, sizes: Any) -> np.ndarray:
        """Return the time at which each client has received its `sizes` bytes from the server."""
        devices = self.fleet.devices(ids)
        return np.asarray(self._server_transfer(starts, sizes, devices.download) + devices.latency)

    def _upload(
        self, step: Step, ids: np.ndarray, starts: np.ndarray, work: Workload
    ) -> np.ndarray:
        """Return the simulated time at which each client's upload reaches the server.

        A client that uploads nothing gets its start time from `starts`.
        """
        devices = self.fleet.devices(ids)
        sends = step.message_counts.at(ids) > 0
        sent = self._server_transfer(starts, work.message_bytes * sends, devices.upload)
        return np.where(sends, sent + devices.latency, starts)

    def _relay(
        self, step: Step, ids: np.ndarray, starts: np.ndarray, work: Workload, ready: np.ndarray
    ) -> None:
        """Simulate the clients' uploads to a server, followed by the server's broadcast.

        `ready`, the time at which each client can start its next round, is updated in place.
        """
        arrived = self._upload(step, ids, starts, work)
        last_arrival = arrived[step.message_counts.at(ids) > 0].max(initial=0)
        everyone = np.arange(len(ready))
        # A download starts once the server has all uploads and the client's link is free.
        download_starts = np.maximum(np.full(len(ready), last_arrival), self.link_free or 0)
        received = self._download(everyone, download_starts, work.model_bytes.max())
        self.link_free = (received - self.fleet.devices(everyone).latency).tolist()
        self._record(ids, SENDING, starts, arrived)
        self._record(everyone, RECEIVING, download_starts, received)
        np.maximum(ready, received, out=ready)

    def _exchange(
        self, step: Step, ids: np.ndarray, starts: np.ndarray, work: Workload, ready: np.ndarray
    ) -> None:
        """Simulate the time that clients take to exchange models with their neighbours.

        `ready`, the time at which each client can start its next round, is updated in place.
        """
        devices = self.fleet.devices(ids)
        # These three arrays have one element per message, and `upload_bytes` one per client.
        receivers, senders, sizes, upload_bytes = self._messages(step, ids, work)
        sent = starts + upload_bytes / devices.upload
        self._record(ids, SENDING, starts, sent)
        ready[ids] = np.maximum(ready[ids], sent)

        # Sort the messages by receiver, and then by their start, which is the order of download.
        order = np.lexsort((starts[senders], receivers))
        receivers = receivers[order]
        senders = senders[order]
        sizes = sizes[order]
        distinct_receivers, receiver_index, message_counts = np.unique(
            receivers, return_inverse=True, return_counts=True
        )
        receiver_devices = self.fleet.devices(distinct_receivers)

        # `remaining` holds the bytes of a message and of all later ones to the same receiver. For a
        # receiver's messages of 5, 2 and 1 bytes, it is 8, 3 and 1.
        cumulative_bytes = sizes.cumsum()
        last_messages = message_counts.cumsum() - 1  # the index of each receiver's last message
        remaining = cumulative_bytes[last_messages][receiver_index] - cumulative_bytes + sizes

        # Those bytes cannot be downloaded before the message starts and the link is free. Each
        # message thus gives a lower bound on the end of its receiver's downloads, and the largest
        # bound is that end.
        free = np.array(self.link_free) if self.link_free else np.zeros(len(ready))
        downloaded = np.maximum(starts[senders], free[receivers])
        downloaded += remaining / receiver_devices.download[receiver_index]
        np.maximum.at(free, receivers, downloaded)
        self.link_free = free.tolist()

        # A receiver also waits for its senders' uploads, and for the latency of both devices.
        latency = devices.latency[senders] + receiver_devices.latency[receiver_index]
        np.maximum.at(ready, receivers, np.maximum(sent[senders], downloaded) + latency)

    @staticmethod
    def _messages(
        step: Step, ids: np.ndarray, work: Workload
    ) -> tuple[np.ndarray, np.ndarray, np.ndarray, np.ndarray]:
        """Return each message's receiver, sender and bytes, and each client's uploaded bytes.

        A receiver is a client ID, and a sender is a position in `ids`.
        """
        # Each weight outside the diagonal is a message from its column to its row.
        weights = step.mixing.matrix.tocoo()
        is_message = weights.row != weights.col
        receivers = weights.row[is_message]
        senders = np.searchsorted(ids, weights.col)[is_message]
        sizes = work.message_bytes[senders]
        uploads = step.message_counts.at(ids) * work.message_bytes
        if work.links is not None:
            # `links` has rows of (sender, receiver, bytes) for the clients whose messages differ by
            # receiver. These rows replace all of the above messages of those clients.
            link_senders = np.searchsorted(ids, work.links[:, 0])
            link_receivers = work.links[:, 1].astype(np.int64)
            link_bytes = work.links[:, 2]
            uploads[link_senders] = np.bincount(link_senders, link_bytes)[link_senders]
            is_kept = ~np.isin(senders, link_senders)
            is_to_other = link_receivers != ids[link_senders]
            receivers = np.r_[receivers[is_kept], link_receivers[is_to_other]]
            senders = np.r_[senders[is_kept], link_senders[is_to_other]]
            sizes = np.r_[sizes[is_kept], link_bytes[is_to_other]]
        return receivers, senders, sizes, uploads

    def _record(self, ids: np.ndarray, activity: int, starts: np.ndarray, ends: np.ndarray) -> None:
        if self.timeline.recording:
            for client, start, end in zip(ids.tolist(), starts, ends, strict=True):
                self.timeline.add(client, activity, start, end)

    def _record_trip(self, ids: np.ndarray, trip: RoundTrip, until: float = np.inf) -> None:
        """Log each client's download, training and upload in the timeline, cut off at `until`."""
        times = np.minimum(trip, until)
        for index, activity in enumerate((RECEIVING, COMPUTING, SENDING)):
            self._record(ids, activity, times[index], times[index + 1])
