"""Simulate the duration of synchronous rounds from the clients' training and transfer times.

The engine first executes a `Step`, the plan of a round, and measures the clients' operations and
bytes as a `Workload`. The clock then works out how long the step would have taken on the simulated
devices in `self.fleet`. With a server, all clients end a round together (`_advance_with_server`).
In gossip, each client ends it at its own time (`_advance_each_client`).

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
        """Move `self.now` to the end of a step whose active clients have the sorted IDs `ids`.

        Return the time up to which `self.timeline`, the log of the clients' activities, is
        complete. It is earlier than `now` if fast clients can already begin their next step.
        """
        if not len(ids):
            return self.now
        # The step's aggregation weights are a single `row` if a server broadcasts one average.
        # Otherwise `row` is None, and they are a sparse `matrix` with one row per receiver.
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
        # `delays` lists extra work at the end of a step, as rows of (ID, bytes sent, bytes
        # received, operations). Here it is the server's own traffic, for example to a cloud server.
        if measured.delays is not None:
            sent_and_received_bytes = measured.delays[:, 1:3]
            self.now += float(sent_and_received_bytes.sum()) / self.fleet.server_rate
        return self.now

    def _advance_each_client(self, step: Step, ids: np.ndarray, measured: Workload) -> float:
        """Time a step of a protocol without a permanent server, such as gossip."""
        # `ready` has, for every client of the run, the end of its latest activity. Training,
        # communication and extra work each move these times forward.
        num_clients = step.cohort.size  # This includes the inactive clients.
        ready = np.array(self.ready) if self.ready else np.full(num_clients, self.now)
        start = self._wait_for(ids, ready[ids])
        ready[ids] = start + self._compute_seconds(step, ids, measured)
        self._record(ids, COMPUTING, start, ready[ids])

        # A client normally sends its model after training. In the order "combine", it sends the
        # model from before training, so sending and training overlap.
        sending_starts = start if step.order == "combine" else ready[ids]
        if step.mixing.row is None:
            self._exchange(step, ids, sending_starts, measured, ready)
        else:  # In this particular step, a server averages the models.
            self._relay(step, ids, sending_starts, measured, ready)
        if measured.delays is not None:
            self._add_delays(step, measured.delays, ready)

        # In a clustered protocol, a step with both training and communication ends for each client
        # when it ends for its cluster's slowest member. `message_counts.ids` lists the senders.
        if "cluster" in self.client_stats and step.train and len(step.message_counts.ids):
            cluster = self.client_stats["cluster"]  # The index of each client's cluster
            slowest = np.zeros(cluster.max() + 1)
            np.maximum.at(slowest, cluster, ready)
            ready = slowest[cluster]
        self.now = float(ready.max())
        self.ready = ready.tolist()

        is_last_round = step.round == self.run.regime.total(self.run)
        if is_last_round:
            return self.now
        # The timeline is complete only until the fastest active client begins its next step.
        return float(ready[ids].min())

    def _add_delays(self, step: Step, delays: np.ndarray, ready: np.ndarray) -> None:
        """Advance `ready` in place by the extra transfers and computations listed in `delays`."""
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
        """Return when each client is next online, at or after its entry in `times`.

        The result is inf for a client that is never online.
        """
        return np.array(list(map(self.fleet.next_online, ids.tolist(), times.tolist())))

    def _wait_for(self, ids: np.ndarray, times: np.ndarray) -> np.ndarray:
        """Return the times from `_online`, and raise an error if a client is never online."""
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
        # If the bool `step.describe` is true, each client runs a forward pass on all of its samples
        # to compute feature statistics. `forward_flops` and `gradient_flops` are per sample.
        flops = step.describe * work.forward_flops * self.fleet.samples[ids]
        if step.train:
            # This is the number of samples that each client trains on, summed over its epochs.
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
        sends = step.message_counts.at(ids) > 0  # `at` returns one count per client in `ids`.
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
        # A download starts once the server has all uploads and the client's link is free. Before
        # the first download, `link_free` is empty, and all links are free from time 0.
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
        # `receivers`, `senders` and `sizes` have one element per message. A receiver is a client
        # ID, and a sender is a position in `ids`. `upload_bytes` has one total per client in `ids`.
        receivers, senders, sizes, upload_bytes = self._messages(step, ids, work)
        sent = starts + upload_bytes / devices.upload
        self._record(ids, SENDING, starts, sent)
        ready[ids] = np.maximum(ready[ids], sent)

        # Sort the messages by receiver, and then by their start, which is the order of download.
        order = np.lexsort((starts[senders], receivers))
        receivers = receivers[order]
        senders = senders[order]
        sizes = sizes[order]
        distinct_receivers, receiver_index, messages_per_receiver = np.unique(
            receivers, return_inverse=True, return_counts=True
        )
        receiver_devices = self.fleet.devices(distinct_receivers)

        # `remaining` holds the bytes of a message and of all later ones to the same receiver. For
        # example, if one receiver gets messages of 5 and 2 bytes, and another of 4 and 1 bytes:
        #     sizes              5  2   4   1
        #     cumulative_bytes   5  7  11  12
        #     at_last_message    7  7  12  12
        #     remaining          7  2   5   1
        cumulative_bytes = sizes.cumsum()
        last_messages = messages_per_receiver.cumsum() - 1  # The index of each receiver's last one
        at_last_message = cumulative_bytes[last_messages][receiver_index]
        remaining = at_last_message - cumulative_bytes + sizes

        # The download of these remaining bytes cannot begin before the message is being sent and
        # the receiver's link is free. Each message thus gives a lower bound, `downloaded`, on the
        # end of its receiver's downloads. The downloads end at the largest of these bounds.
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
        # A mixing weight at (row, column) outside the diagonal means that the client `column` sends
        # a message to the client `row`.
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
            # With `weights`, `bincount` sums the bytes of each sender's links.
            bytes_by_sender = np.bincount(link_senders, weights=link_bytes)
            uploads[link_senders] = bytes_by_sender[link_senders]
            # Keep the messages of all other senders, and append the links between distinct clients.
            is_kept = ~np.isin(senders, link_senders)
            is_to_other = link_receivers != ids[link_senders]
            receivers = np.r_[receivers[is_kept], link_receivers[is_to_other]]
            senders = np.r_[senders[is_kept], link_senders[is_to_other]]
            sizes = np.r_[sizes[is_kept], link_bytes[is_to_other]]
        return receivers, senders, sizes, uploads

    def _record(self, ids: np.ndarray, activity: int, starts: np.ndarray, ends: np.ndarray) -> None:
        """Log one interval of `activity` per client in the timeline."""
        if self.timeline.recording:
            for client, start, end in zip(ids.tolist(), starts, ends, strict=True):
                self.timeline.add(client, activity, start, end)

    def _record_trip(self, ids: np.ndarray, trip: RoundTrip, until: float = np.inf) -> None:
        """Log each client's download, training and upload in the timeline, cut off at `until`."""
        times = np.minimum(trip, until)  # (4 timestamps, clients)
        for index, activity in enumerate((RECEIVING, COMPUTING, SENDING)):
            self._record(ids, activity, times[index], times[index + 1])
