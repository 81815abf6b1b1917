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

from fedscale.core.steps.step import Step
from fedscale.regimes.timing.clock import Clock
from fedscale.regimes.timing.fleet import Workload, queue_ends, step_samples
from fedscale.regimes.timing.messages import download_end_bounds, list_messages, upload_bytes
from fedscale.store.checkpoints.timeline import COMPUTING, RECEIVING, SENDING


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

        `self.timeline` logs the clients' activities for figures, and the base class needs to know
        up to which time that log is complete. This method returns that time.
        """
        if not len(ids):
            return self.now
        if _has_single_average(step) and self.run.regime.server:
            self._advance_with_server(step, ids, measured)
            return self.now

        ready = self._advance_each_client(step, ids, measured)
        is_last_round = step.round == self.run.regime.total(self.run)
        if is_last_round:
            return self.now
        # The fastest active client may begin its next step before `now`, which is not logged yet.
        return float(ready[ids].min())

    def _advance_with_server(self, step: Step, ids: np.ndarray, workload: Workload) -> None:
        """Time a round that ends when the last upload reaches the server."""
        start = self._wait_until_online(ids, np.full(len(ids), self.now))
        received = self._download_ends(ids, start, workload.model_bytes)
        computed = received + self._compute_seconds(step, ids, workload)
        arrived = self._upload_ends(step, ids, computed, workload)
        self._record_trip(ids, RoundTrip(start, received, computed, arrived))
        self.now = float(arrived.max())
        self.ready = []
        # Each row of `workload.delays` describes extra work that delays the end of a step, as (ID,
        # bytes sent, bytes received, operations). Here, the rows hold the server's own traffic, for
        # example to a cloud server.
        if workload.delays is not None:
            sent_and_received_bytes = workload.delays[:, 1:3]
            self.now += float(sent_and_received_bytes.sum()) / self.fleet.server_rate

    def _advance_each_client(self, step: Step, ids: np.ndarray, workload: Workload) -> np.ndarray:
        """Time a step of a protocol such as gossip; return when each client of the run ends it."""
        # `ready` has, for every client of the run, the end of its latest activity. Training,
        # communication and extra work each move these times forward.
        num_clients = step.cohort.size  # This includes the inactive clients.
        ready = np.array(self.ready) if self.ready else np.full(num_clients, self.now)
        start = self._wait_until_online(ids, ready[ids])
        ready[ids] = start + self._compute_seconds(step, ids, workload)
        self._record(ids, COMPUTING, start, ready[ids])

        # A client normally sends its model after training. If the step's order is "combine", the
        # client sends the model from before training, so sending and training overlap.
        sending_starts = start if step.order == "combine" else ready[ids]
        # A protocol without a permanent server may still average all models in some of its steps.
        # Such a step is timed as if a server relayed the models.
        if _has_single_average(step):
            self._time_relay(step, ids, sending_starts, workload, ready)
        else:
            self._time_gossip(step, ids, sending_starts, workload, ready)
        if workload.delays is not None:
            self._add_extra_work(step, workload.delays, ready)

        ready = self._wait_for_cluster(step, ready)
        self.now = float(ready.max())
        self.ready = ready.tolist()
        return ready

    def _add_extra_work(self, step: Step, extra_work: np.ndarray, ready: np.ndarray) -> None:
        """Advance `ready` in place by the transfers and computations that `extra_work` lists."""
        for client, sent_bytes, received_bytes, flops in extra_work.tolist():
            ids = np.array([int(client)])
            device = self.fleet.device(int(client))
            for activity, seconds in (
                (SENDING, sent_bytes / device.upload),
                (RECEIVING, received_bytes / device.download),
                (COMPUTING, flops / self.fleet.speed(int(client), step.round)),
            ):
                if seconds:
                    self._record(ids, activity, ready[ids], ready[ids] + seconds)
                    ready[ids] += seconds

    def _wait_for_cluster(self, step: Step, ready: np.ndarray) -> np.ndarray:
        """Return the times `ready` after each client has waited for its cluster's slowest member.

        Clients wait only in a clustered protocol, in a step with both training and communication.
        """
        # `message_counts.ids` lists the clients that send a message.
        must_wait = "cluster" in self.client_stats and step.train and len(step.message_counts.ids)
        if not must_wait:
            return ready
        cluster_of_client = self.client_stats["cluster"]
        cluster_ends = np.zeros(cluster_of_client.max() + 1)
        np.maximum.at(cluster_ends, cluster_of_client, ready)  # the latest time in each cluster
        return np.asarray(cluster_ends[cluster_of_client])

    def _next_online_times(self, ids: np.ndarray, times: np.ndarray) -> np.ndarray:
        """Return when each client is next online, at or after its entry in `times`.

        The result is inf for a client that is never online.
        """
        return np.array(list(map(self.fleet.next_online, ids.tolist(), times.tolist())))

    def _wait_until_online(self, ids: np.ndarray, times: np.ndarray) -> np.ndarray:
        """Return `_next_online_times`, and raise an error if a client is never online."""
        online = self._next_online_times(ids, times)
        if np.isinf(online).any():
            raise self.fleet.error(
                f"client {ids[online.argmax()]} is never available, so the others "
                "would wait forever; give it an availability above 0"
            )
        return online

    def _speeds(self, step: Step, ids: np.ndarray) -> np.ndarray:
        return np.array([self.fleet.speed(client, step.round) for client in ids.tolist()])

    def _compute_seconds(self, step: Step, ids: np.ndarray, workload: Workload) -> np.ndarray:
        """Return the duration of each client's computation in a step."""
        # If the bool `step.describe` is true, each client runs a forward pass on all of its samples
        # to compute feature statistics. `forward_flops` and `gradient_flops` are per sample.
        flops = step.describe * workload.forward_flops * self.fleet.samples[ids]
        if step.train:
            # This is the number of samples that each client trains on, summed over its epochs.
            trained_samples = step_samples(self.run.local, step, ids, self.fleet.epoch_lengths[ids])
            # `passes` is the number of training loops per update, such as 2 for Ditto.
            flops = flops + workload.passes * workload.gradient_flops * trained_samples
        return np.asarray(flops / self._speeds(step, ids))

    def _server_transfer_ends(
        self, starts: np.ndarray, num_bytes: Any, rates: np.ndarray
    ) -> np.ndarray:
        """Return the completion time of each transfer between a client and the server.

        A transfer is limited both by the client's bandwidth and by the server's shared bandwidth.
        """
        # `queue_ends` lets the transfers use the server's link one at a time.
        queued = queue_ends(starts, num_bytes / self.fleet.server_rate)
        return np.asarray(np.maximum(starts + num_bytes / rates, queued))

    def _download_ends(self, ids: np.ndarray, starts: np.ndarray, num_bytes: Any) -> np.ndarray:
        """Return the time at which each client has received its `num_bytes` from the server."""
        devices = self.fleet.devices(ids)
        return np.asarray(
            self._server_transfer_ends(starts, num_bytes, devices.download) + devices.latency
        )

    def _upload_ends(
        self, step: Step, ids: np.ndarray, starts: np.ndarray, workload: Workload
    ) -> np.ndarray:
        """Return the simulated time at which each client's upload reaches the server.

        A client that uploads nothing gets its start time from `starts`.
        """
        devices = self.fleet.devices(ids)
        is_sender = step.message_counts.at(ids) > 0  # `at` returns one count per client in `ids`.
        transfer_ends = self._server_transfer_ends(
            starts, workload.message_bytes * is_sender, devices.upload
        )
        return np.where(is_sender, transfer_ends + devices.latency, starts)

    def _link_free_times(self, num_clients: int) -> np.ndarray:
        """Return `link_free` as a new array. Before any download, all links are free at time 0."""
        return np.array(self.link_free) if self.link_free else np.zeros(num_clients)

    def _time_relay(
        self, step: Step, ids: np.ndarray, starts: np.ndarray, workload: Workload, ready: np.ndarray
    ) -> None:
        """Simulate the clients' uploads to a server, followed by the server's broadcast.

        `ready`, the time at which each client can start its next round, is updated in place.
        """
        arrived = self._upload_ends(step, ids, starts, workload)
        is_sender = step.message_counts.at(ids) > 0
        last_arrival = arrived[is_sender].max(initial=0)
        everyone = np.arange(len(ready))
        # A download starts once the server has all uploads and the client's link is free.
        download_starts = np.maximum(last_arrival, self._link_free_times(len(ready)))
        received = self._download_ends(everyone, download_starts, workload.model_bytes.max())
        # The times `received` include the latency, which does not occupy the link.
        self.link_free = (received - self.fleet.devices(everyone).latency).tolist()
        self._record(ids, SENDING, starts, arrived)
        self._record(everyone, RECEIVING, download_starts, received)
        np.maximum(ready, received, out=ready)

    def _time_gossip(
        self, step: Step, ids: np.ndarray, starts: np.ndarray, workload: Workload, ready: np.ndarray
    ) -> None:
        """Simulate the time that clients take to exchange models with their neighbours.

        `ready`, the time at which each client can start its next round, is updated in place.
        """
        devices = self.fleet.devices(ids)
        messages = list_messages(step, ids, workload)
        upload_ends = starts + upload_bytes(step, ids, workload) / devices.upload
        self._record(ids, SENDING, starts, upload_ends)
        ready[ids] = np.maximum(ready[ids], upload_ends)

        # A receiver downloads its messages in the order in which their senders start sending. From
        # here on, the messages are sorted by receiver, and then by that start.
        order = np.lexsort((starts[messages.sender_positions], messages.receiver_ids))
        sender_positions = messages.sender_positions[order]
        receiver_ids = messages.receiver_ids[order]
        message_bytes = messages.sizes[order]

        # Each receiver's device is looked up once, and its values are repeated for its messages.
        distinct_ids, inverse = np.unique(receiver_ids, return_inverse=True)
        receiver_devices = self.fleet.devices(distinct_ids)
        download_rates = receiver_devices.download[inverse]
        latencies = devices.latency[sender_positions] + receiver_devices.latency[inverse]

        link_free = self._link_free_times(len(ready))
        earliest_starts = np.maximum(starts[sender_positions], link_free[receiver_ids])
        end_bounds = download_end_bounds(
            receiver_ids, message_bytes, earliest_starts, download_rates
        )
        # A receiver's downloads end at the largest bound among its messages.
        np.maximum.at(link_free, receiver_ids, end_bounds)
        self.link_free = link_free.tolist()

        # A receiver also waits for its senders' uploads, and for the latency of both devices.
        transfer_ends = np.maximum(upload_ends[sender_positions], end_bounds)
        np.maximum.at(ready, receiver_ids, transfer_ends + latencies)

    def _record(self, ids: np.ndarray, activity: int, starts: np.ndarray, ends: np.ndarray) -> None:
        """Log one interval of `activity` per client in the timeline."""
        if self.timeline.recording:
            for client, start, end in zip(ids.tolist(), starts, ends, strict=True):
                self.timeline.add(client, activity, start, end)

    def _record_trip(self, ids: np.ndarray, trip: RoundTrip, until: float = np.inf) -> None:
        """Log each client's download, training and upload in the timeline.

        A subclass that ends a round before all uploads have arrived passes that end as `until`,
        which cuts off the activities of the late clients.
        """
        times = np.minimum(trip, until)  # (4 timestamps, clients)
        for index, activity in enumerate((RECEIVING, COMPUTING, SENDING)):
            self._record(ids, activity, times[index], times[index + 1])


def _has_single_average(step: Step) -> bool:
    """Return whether all clients receive the same average of the models, as from a server."""
    # `step.mixing` holds the aggregation weights. A single average needs only one `row` of them.
    # Otherwise, `row` is None, and a sparse `matrix` has one row of weights per receiver.
    return step.mixing.row is not None
