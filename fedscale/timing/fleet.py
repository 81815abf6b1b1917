"""The clients' simulated devices, and the computation and communication cost of training.

`run.devices` is the component that describes the hardware, and `local` the one with the settings of
local training: `epochs`, `batch_size`, and `steps`, a limit on mini-batches (0 for none).

A `Fleet` draws each client's device from that component, which it keeps as `settings`.
`Fleet.device` gives the `Rates` of one client, and `Fleet.devices` those of several.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from dataclasses import dataclass
from functools import lru_cache
from typing import Any, NamedTuple

import numpy as np

from fedscale import seeds
from fedscale.part import ConfigError, RunSettings, Step, overrides_hook
from fedscale.timing.devices import Device, Devices, effective_devices

BYTES_PER_MBIT = 125_000
PERIODS_PER_DRAW = 256
"""A client is online or offline for whole periods. One generator draws the states of this many."""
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
        delays: rows of (ID, bytes sent, bytes received, operations) that follow the exchange.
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
        self, run: RunSettings, samples: np.ndarray, devices: Devices | None = None
    ) -> None:
        """Set up a run's simulated devices; `samples` holds each client's training set size.

        `devices` replaces the run's component once it has been matched to the dataset's clients.
        """
        self.run = run
        self.samples = samples
        self.settings = devices or effective_devices(run)
        # In bytes per second. A `server_bandwidth` of 0 means unlimited.
        self.server_rate = self.settings.server_bandwidth * BYTES_PER_MBIT or math.inf
        self.device = lru_cache(CACHED_DEVICES)(self._draw)
        """Returns the `Rates` of one client, given its ID."""
        # The speed varies between updates with `jitter`, or with a custom `slowdown` method.
        self._has_slowdown = bool(self.settings.jitter) or overrides_hook(self.settings, "slowdown")

    def _draw(self, client: int) -> Rates:
        """Draw a client's device from its seed, and convert it from GFLOP/s and Mbit/s."""
        try:
            device = self.settings.device(client, self.stream("hardware", 0, client))
            if not isinstance(device, Device):
                raise TypeError(
                    f"device() returned {type(device).__name__}, not an fs.Device; return "
                    "fs.Device(speed=..., upload=..., download=...)"
                )
            device.validate()
        except Exception as error:
            raise self.error(f"client {client}: {error}") from error
        speed, upload, download, latency, availability = map(float, device)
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
        if availability in (0, 1):
            return time if availability else math.inf
        current_period = int(time // period)
        has_ended = (current_period + 1) * period <= time  # Division may round a boundary down.
        current_period += has_ended
        # The states are drawn in blocks of periods. The search starts within the current block.
        block, skipped = divmod(current_period, PERIODS_PER_DRAW)
        while True:
            online = self.stream("online", block, client).random(PERIODS_PER_DRAW) < availability
            if online[skipped:].any():
                first_online = block * PERIODS_PER_DRAW + skipped + int(online[skipped:].argmax())
                return max(time, first_online * period)
            block = block + 1
            skipped = 0

    def require_available(self) -> None:
        """Raise a SimulationError if no client is ever online."""
        if not any(self.device(client).availability for client in range(len(self.samples))):
            raise self.error(
                "no client is ever available; give at least one client's device an availability "
                "above 0"
            )

    def shuffled(self, rng: np.random.Generator) -> Iterator[int]:
        """Yield all clients in random order at constant cost each (a lazy Fisher–Yates shuffle)."""
        # The shuffled array is implicit: position i holds client i, unless `moved` has another.
        moved: dict[int, int] = {}
        for last in reversed(range(len(self.samples))):
            position = int(rng.integers(last + 1))
            yield moved.get(position, position)
            moved[position] = moved.get(last, last)

    def processed(self, ids: Any, limits: Any = None) -> Any:
        """Return how many samples each client processes in one local update, over all epochs.

        `limits` caps each client's number of mini-batches.
        """
        return processed_samples(self.run.local, self.samples[ids], limits)

    def steps_within(self, ids: np.ndarray, samples: np.ndarray) -> np.ndarray:
        """Return how many whole mini-batches each client completes within a sample budget.

        `samples` is the number of training samples that each client has time to process.
        """
        sizes = np.maximum(1, self.samples[ids])  # the sizes of the training sets, not the budgets
        batch = self.run.local.batch_size
        # The small constant keeps a rounding error from costing a whole sample.
        allowed = np.clip(samples + 1e-6, 0, self.processed(ids)).astype(np.int64)
        epochs, rest = np.divmod(allowed, sizes)
        batches_per_epoch = -(-sizes // batch)  # Rounded up
        return np.asarray(epochs * batches_per_epoch + rest // batch)


def processed_samples(local: Any, sizes: Any, limits: Any = None) -> Any:
    """Return the samples that clients of the given `sizes` process within `limits` mini-batches."""
    if limits is None and not local.steps:
        return sizes * local.epochs
    per_epoch = np.maximum(1, -(-sizes // local.batch_size))  # Mini-batches, rounded up
    max_batches = local.steps if limits is None else limits
    full_epochs, extra_batches = np.divmod(max_batches, per_epoch)
    return np.minimum(full_epochs * sizes + extra_batches * local.batch_size, sizes * local.epochs)


def step_samples(local: Any, step: Step, ids: Any, sizes: np.ndarray) -> np.ndarray:
    """Return the samples that the clients `ids`, of the given `sizes`, train on in a step."""
    # If clients mix after every mini-batch, the step trains only on mini-batch number `batch`,
    # counted from 1. Otherwise `batch` is 0.
    if batch := step._position.batch:
        per_epoch = np.maximum(1, -(-sizes // local.batch_size))  # Mini-batches, rounded up
        used_in_epoch = (batch - 1) % per_epoch * local.batch_size
        return np.minimum(local.batch_size, sizes - used_in_epoch)  # The last one can be smaller.
    limits = None if step.step_limits is None else step.step_limits.at(ids)
    return np.asarray(processed_samples(local, sizes, limits))


def queue_ends(starts: np.ndarray, durations: Any) -> np.ndarray:
    """Return the time at which each transfer finishes on a shared network link.

    Transfers are ready at the times `starts` and occupy the link for `durations`, one at a time in
    order of arrival.
    """
    order = np.argsort(starts, kind="stable")
    durations = np.broadcast_to(durations, starts.shape)[order]
    busy = durations.cumsum()
    ends = np.empty(len(starts))
    # This solves end[i] = max(start[i], end[i − 1]) + duration[i]. The running maximum is the total
    # time for which the link has been idle before each transfer.
    ends[order] = busy + np.maximum.accumulate(starts[order] - (busy - durations))
    return ends
