"""The clients' simulated devices, and the computation and communication cost of training.

A `Fleet` draws each client's hardware from the run's `devices.*` settings, and tells the simulated
clock how fast a client is and when it is online. The functions at the end count the samples of a
local update, and compute when transfers over a shared link end.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from fedscale.core import seeds
from fedscale.core.part import ConfigError, RunSettings, Step, overrides_hook
from fedscale.local.epochs import epoch_size
from fedscale.regimes.timing.devices import Device, Devices, effective_devices

BYTES_PER_MBIT = 125_000
PERIODS_PER_DRAW = 256
"""A client is online or offline for whole periods, which are drawn in blocks of this many."""
CACHED_DEVICES = 2**17
"""The most devices kept in memory. Any other is drawn again from its seed, with the same result."""
CENTRAL_SERVER = -1
"""The ID of the server in `Workload.delays`."""


class SimulationError(ConfigError):
    """Raised when a run cannot be simulated, e.g. because no client can meet the deadline."""


@dataclass(frozen=True)
class Workload:
    """The computation and communication cost of one round of a client's local training.

    `passes` and the byte counts are either scalars or arrays with one value per client.

    Attributes:
        gradient_flops, forward_flops: the operations per sample in training and in inference.
        passes: the number of training loops per update, such as 2 for Ditto.
        message_bytes: the size of a client's message, after any compression.
        model_bytes: the size of the server's broadcast.
        links: rows of (sender, receiver, bytes) for the clients whose messages differ by receiver.
        delays: rows of (ID, bytes sent, bytes received, operations) for what a client or the server
            does besides training and sending updates, such as computing in `aggregate`.
    """

    gradient_flops: float
    forward_flops: float
    passes: Any = 1.0
    message_bytes: Any = 0.0
    model_bytes: Any = 0.0
    links: Any = None
    delays: Any = None


class Rates(NamedTuple):
    """Device properties converted to FLOP/s (speed), bytes/s (bandwidth) and seconds (latency).

    Each field is a scalar for one client, or an array for several clients.
    """

    speed: Any
    upload: Any
    download: Any
    latency: Any
    availability: Any


class Fleet:
    """The clients' simulated devices, whose speed and availability are sampled on first use."""

    def __init__(
        self,
        run: RunSettings,
        samples: np.ndarray,
        devices: Devices | None = None,
        epoch_lengths: np.ndarray | None = None,
    ) -> None:
        """Set up a run's simulated devices; `samples` holds each client's training set size.

        The hardware settings are `run.devices`, unless the caller passes a version of them,
        `devices`, that it has matched to the dataset's clients. With a random sampler,
        `epoch_lengths` has each client's draws per epoch.
        """
        self.run = run
        self.samples = samples
        self.epoch_lengths = samples if epoch_lengths is None else epoch_lengths
        # `effective_devices` is `run.devices` with the settings that do not apply reset.
        self.settings = devices or effective_devices(run)
        # The server's rate is in bytes per second. A `server_bandwidth` of 0 means unlimited.
        self.server_rate = self.settings.server_bandwidth * BYTES_PER_MBIT or math.inf
        self.device = lru_cache(CACHED_DEVICES)(self._draw)
        """`device(client)` returns the `Rates` of one client, and `devices(ids)` those of many."""
        # The speed varies between updates with `jitter`, or with a custom `slowdown` method.
        self._has_slowdown = bool(self.settings.jitter) or overrides_hook(self.settings, "slowdown")

    def _hardware(self, client: int) -> Device:
        """Draw a client's device from its seed, and validate it."""
        try:
            device = self.settings.device(client, self.stream("hardware", 0, client))
            if not isinstance(device, Device):
                raise TypeError(
                    f"device() returned {type(device).__name__}, not an fs.Device; return "
                    "fs.Device(speed=..., upload=..., download=...)"
                )
            device.validate()
            if client == 0 and self.settings.origin:  # The built-in components check themselves.
                device._check_units()
        except Exception as error:
            raise self.error(f"client {client}: {error}") from error
        return device

    def _draw(self, client: int) -> Rates:
        """Return a client's device, converted from GFLOP/s and Mbit/s."""
        speed, upload, download, latency, availability = map(float, self._hardware(client))
        return Rates(
            speed * 1e9, upload * BYTES_PER_MBIT, download * BYTES_PER_MBIT, latency, availability
        )

    def stream(self, purpose: str, index: int = 0, client: int = 0) -> np.random.Generator:
        """Return a seeded random generator for the device simulation, independent of training."""
        return seeds.component_stream(self.run.seed, f"timing.{purpose}", index, client)

    def error(self, text: str) -> SimulationError:
        """Return a SimulationError with the message `text`, prefixed by `devices.name=...`."""
        return SimulationError(f"{self.settings.as_setting}: {text}")

    def devices(self, ids: np.ndarray) -> Rates:
        """Return the speed, bandwidth, latency and availability of clients `ids` as arrays."""
        # The table has a row per client and a column per field, even if `ids` is empty.
        table = np.array(list(map(self.device, ids.tolist()))).reshape(-1, len(Rates._fields))
        return Rates(*table.T)

    def speed(self, client: int, update: int) -> float:
        """Return a client's compute speed in FLOP/s, including any random slowdown.

        `update` is the sequence number of the local update, which seeds the slowdown.
        """
        factor = 1.0
        if self._has_slowdown:
            try:
                factor = float(self.settings.slowdown(client, self.stream("load", update, client)))
                if not 0 < factor < math.inf:
                    raise ValueError(
                        f"slowdown() returned {factor:g}, not a positive number; return a finite "
                        "multiplier for the compute time, such as 1.0 for no slowdown"
                    )
            except Exception as error:
                raise self.error(f"client {client}: {error}") from error
        return float(self.device(client).speed / factor)

    def next_online(self, client: int, time: float) -> float:
        """Return the earliest simulated time ≥ `time` at which a client is online; inf if never."""
        availability = self.device(client).availability
        period = self.settings.period
        if availability == 0:
            return math.inf
        if availability == 1:
            return time
        current_period = int(time // period)
        # At the very start of a period, floating-point division may give the previous one.
        has_ended = (current_period + 1) * period <= time
        current_period += has_ended  # True counts as 1.
        # Search from the current period on, block by block. A block's seed is its number and the
        # client's ID, so every call sees the same states.
        block, offset = divmod(current_period, PERIODS_PER_DRAW)
        while True:
            is_online = self.stream("online", block, client).random(PERIODS_PER_DRAW) < availability
            remaining = is_online[offset:]
            if remaining.any():
                first_online = block * PERIODS_PER_DRAW + offset + int(remaining.argmax())
                return max(time, first_online * period)
            block += 1
            offset = 0

    def require_available(self) -> None:
        """Raise a SimulationError if no client is ever online."""
        if not any(self.device(client).availability for client in range(len(self.samples))):
            raise self.error(
                "no client is ever available; give at least one client's device an availability "
                "above 0"
            )

    def shuffled(self, rng: np.random.Generator) -> Iterator[int]:
        """Yield all clients in random order at constant cost each (a lazy Fisher–Yates shuffle)."""
        # The clients that have not been drawn yet are at the positions 0 to `last` of an implicit
        # array, in which position i holds client `moved.get(i, i)`. Each step yields the client at
        # a random position, and fills that gap with the client at `last`.
        moved: dict[int, int] = {}
        for last in reversed(range(len(self.samples))):
            position = int(rng.integers(last + 1))
            yield moved.get(position, position)
            moved[position] = moved.get(last, last)

    def processed(self, ids: Any, limits: Any = None) -> Any:
        """Return how many samples each client processes in one local update, over all epochs.

        `limits` caps each client's number of mini-batches.
        """
        return processed_samples(self.run.local, self.epoch_lengths[ids], limits)

    def steps_within(self, ids: np.ndarray, samples: np.ndarray) -> np.ndarray:
        """Return how many whole mini-batches each client completes within a sample budget.

        `samples` is the number of training samples that each client has time to process.
        """
        dataset_sizes = np.maximum(1, epoch_size(self.run.local, self.epoch_lengths[ids]))
        batch_size = self.run.local.batch_size
        # The budget is rounded down to whole samples, and cannot exceed a full local update. The
        # small constant keeps a rounding error from turning 31.9999999 into 31.
        budget = np.clip(samples + 1e-6, 0, self.processed(ids)).astype(np.int64)
        full_epochs, extra_samples = np.divmod(budget, dataset_sizes)
        batches_per_epoch = -(-dataset_sizes // batch_size)  # This division rounds up.
        return np.asarray(full_epochs * batches_per_epoch + extra_samples // batch_size)


def processed_samples(local: Any, sizes: Any, limits: Any = None) -> Any:
    """Return how many samples clients with datasets of the given `sizes` process in one update.

    `local` holds the settings of local training. A client trains for `local.epochs` epochs, but
    stops after `limits` mini-batches or, if that is None, after `local.steps` (0 means no limit).
    """
    sizes = epoch_size(local, sizes)
    if limits is None and not local.steps:
        return sizes * local.epochs
    batches_per_epoch = np.maximum(1, -(-sizes // local.batch_size))  # This division rounds up.
    max_batches = local.steps if limits is None else limits
    # Only the last mini-batch of an epoch can be smaller, so the extra ones are all full.
    full_epochs, extra_batches = np.divmod(max_batches, batches_per_epoch)
    within_limit = full_epochs * sizes + extra_batches * local.batch_size
    return np.minimum(within_limit, sizes * local.epochs)


def step_samples(local: Any, step: Step, ids: Any, sizes: np.ndarray) -> np.ndarray:
    """Return how many samples the clients `ids`, with datasets of these `sizes`, train on.

    `step` is the plan of a round, or of one mini-batch if clients mix their models after each.
    """
    batch_number = step._position.batch  # Mini-batches count from 1, and 0 means a whole round.
    if batch_number == 0:
        # The protocol may limit each client's number of mini-batches, for example by a deadline.
        limits = None if step.step_limits is None else step.step_limits.at(ids)
        return np.asarray(processed_samples(local, sizes, limits))
    sizes = epoch_size(local, sizes)
    # With 70 samples and a batch size of 32, the mini-batches have 32, 32, 6, 32, 32, 6... samples.
    batches_per_epoch = np.maximum(1, -(-sizes // local.batch_size))  # This division rounds up.
    index_in_epoch = (batch_number - 1) % batches_per_epoch
    left_in_epoch = sizes - index_in_epoch * local.batch_size
    return np.minimum(local.batch_size, left_in_epoch)


def queue_ends(starts: np.ndarray, durations: Any) -> np.ndarray:
    """Return the time at which each transfer finishes on a shared network link.

    Transfers are ready at the times `starts` and occupy the link for `durations`, one at a time in
    order of arrival.
    """
    order = np.argsort(starts, kind="stable")
    sorted_durations = np.broadcast_to(durations, starts.shape)[order]
    # A transfer ends at the total time for which the link has been busy, its own duration included,
    # plus the total time for which the link has been idle before it.
    busy_after = sorted_durations.cumsum()
    busy_before = busy_after - sorted_durations
    # A transfer cannot begin before its start, so the link has by then been idle for at least
    # `start − busy_before`. Idle time never decreases, which gives the running maximum. For the
    # starts (0, 1, 9) and durations of 2, the idle times are (0, 0, 5) and the ends (2, 4, 11).
    idle_before = np.maximum.accumulate(starts[order] - busy_before)
    ends = np.empty(len(starts))
    ends[order] = busy_after + idle_before
    return ends
