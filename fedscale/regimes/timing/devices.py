"""The `Devices` component: the hardware and network of the clients and the server.

A `Device` describes the hardware of one client. `Devices` is the base class of the components that
give every client a `Device`. Its annotated fields are the user's settings, such as
`devices.deadline`. `Uniform` and `LogNormalDevices` are two built-in choices.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Annotated, ClassVar, Literal, NamedTuple, cast

import numpy as np
from pydantic import Field

from fedscale.core.part import NotNegative, Part, Positive, RunSettings
from fedscale.data import stored_runs
from fedscale.regimes.base import SamplingRegime
from fedscale.regimes.timing.device_units import check_unit

if TYPE_CHECKING:
    from fedscale.data.catalogue import Dataset

MIN_AVAILABILITY = 1e-4
"""The smallest availability above zero.

The simulation draws period after period until a device is online, which takes 1 / availability
draws on average.
"""

Sigma = Annotated[float, Field(ge=0, le=10)]
"""The type of a setting that is the σ of a log-normal distribution."""


class Device(NamedTuple):
    """The hardware and network connection of one client.

    Attributes:
        speed: sustained GFLOP/s.
        upload, download: bandwidth in Mbit/s.
        latency: one-way delay between the client and the core of the network, in seconds.
        availability: the probability of being online in each period.

    Examples:
        >>> import fedscale as fs
        >>> fs.Device(speed=5, upload=2, download=20).availability
        1.0
    """

    speed: float
    upload: float
    download: float
    latency: float = 0.0
    availability: float = 1.0

    def validate(self) -> None:
        """Raise a ValueError if the speed, bandwidth, latency or availability is out of range."""
        rates = {"speed": self.speed, "upload": self.upload, "download": self.download}
        for name, value in rates.items():
            if not 0 < value < math.inf:
                raise ValueError(
                    f"the simulated device's {name} is {value:g} but must be positive and finite"
                )
        if not 0 <= self.latency < math.inf:
            raise ValueError(
                f"the device's latency is {self.latency:g} but must be 0 or more seconds"
            )
        if self.availability and not MIN_AVAILABILITY <= self.availability <= 1:
            raise ValueError(
                f"the device's availability is {self.availability:g} but must be 0 or a fraction "
                f"from {MIN_AVAILABILITY:g} to 1, the probability of being online"
            )

    def _check_units(self) -> None:
        """Raise a ValueError if a rate seems to be in FLOP/s or in bit/s."""
        check_unit("speed", self.speed)
        check_unit("bandwidth", self.upload)
        check_unit("bandwidth", self.download)


class Devices(Part):
    """Simulated client hardware, used to time a run. Subclasses implement `device`.

    Examples:
        >>> import fedscale as fs
        >>> class TwoTiers(fs.Devices):
        ...     def device(self, client, rng):
        ...         return fs.Device(speed=50 if client % 2 else 5, upload=2, download=20)
        >>> fs.preset("fedavg", devices=TwoTiers(deadline=30)).devices.deadline
        30.0
    """

    # `slot` is the prefix of these settings, and `columns` lists the metrics added to the results.
    slot: ClassVar[str] = "devices"
    columns: ClassVar[tuple[str, ...]] = ("sim_seconds", "late_clients", "staleness")

    server_bandwidth: NotNegative = 0.0
    """Bandwidth of the server in each direction, in Mbit/s; 0 means unlimited."""
    period: Positive = 60.0
    """Seconds for which a device stays online or offline before its state is drawn again."""
    jitter: Sigma = 0.0
    """σ of a log-normal factor on the compute time, sampled again for every local update."""
    sample_flops: NotNegative = 0.0
    """Floating-point operations of one sample's gradient; 0 counts them on the model."""
    budget: NotNegative = 0.0
    """End the run after the first round that reaches this many simulated seconds; 0 never does."""
    deadline: NotNegative = 0.0
    """Simulated seconds after which the server closes a round; 0 means no deadline."""
    over_selection: Annotated[float, Field(ge=1, le=100)] = 1.0
    """Invite this multiple of the cohort size, and aggregate the clients that answer first."""
    late: Literal["drop", "partial"] = "drop"
    """Whether clients that would miss the deadline are dropped or send partial work in time."""

    def device(self, client: int, rng: np.random.Generator) -> Device:
        """Return a client's simulated hardware: compute speed, bandwidth, latency and availability.

        Use `rng` for random values; it is seeded by the run's seed and the client ID.
        """
        raise NotImplementedError(
            f"{type(self).__name__} must implement device()"
            ", which returns the fs.Device of one client"
        )

    def slowdown(self, client: int, rng: np.random.Generator) -> float:
        """Return a random multiplier for the compute time of one of a client's local updates.

        For example, 2 makes the update take twice as long. `rng` is seeded separately for every
        update.
        """
        return float(rng.lognormal(0, self.jitter))

    def check(self, run: RunSettings) -> None:
        """Reject a server bandwidth that seems to be in bit/s."""
        self._check_rates(server_bandwidth=effective_devices(run).server_bandwidth)

    def _check_rates(self, **rates: float) -> None:
        """Raise a ValueError if one of these settings of a new run seems to have another unit."""
        if stored_runs.is_restoring.get():
            return
        for name, value in rates.items():
            try:
                check_unit("speed" if name == "speed" else "bandwidth", value)
            except ValueError as error:
                raise ValueError(f"devices.{name}={value:g}: {error}") from None

    def _for_dataset(self, run: RunSettings, dataset: Dataset) -> Devices:
        """Return this component adapted to the clients of `dataset`; by default, unchanged."""
        return self

    @property
    def drops_clients(self) -> bool:
        """Whether the server may end a round without waiting for its slowest sampled clients."""
        return self.deadline > 0 or self.over_selection > 1

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Return the device settings that have no effect in this run, each with a reason."""
        ignored = {}
        regime = run.regime  # the communication protocol
        if not self.deadline:
            ignored["late"] = "there is no devices.deadline"

        # `from_statistics` says that the classifier is fitted in closed form to all clients' data,
        # and `serves` that the server trains a final model after the last round.
        needs_complete_run = run.head.from_statistics or getattr(run, "serves", False)
        if needs_complete_run:
            reason = "the final model needs every round and every client"
            ignored |= dict.fromkeys(("budget", "deadline", "over_selection", "late"), reason)
        elif not regime._accepts_cohorts():  # The clock cannot choose which clients take part.
            reason = f"{regime.as_setting} has no server that waits for a cohort"
            ignored |= dict.fromkeys(("deadline", "over_selection", "late"), reason)
        else:
            sampling_regime = cast(SamplingRegime, regime)  # Only these protocols accept cohorts.
            if not sampling_regime.samples_clients:
                ignored["over_selection"] = "all clients already train in every round"

        # A custom protocol, which has an `origin`, may use a server without declaring one. The
        # built-in protocol TT-HF gossips in most steps, but a server aggregates periodically.
        may_use_server = regime.server or regime.origin or regime.key == "tthf"
        if not may_use_server:
            ignored["server_bandwidth"] = f"{regime.as_setting} has no server"
        return ignored


def effective_devices(run: RunSettings) -> Devices:
    """Return a copy of `run.devices` with inapplicable settings reset to their defaults.

    For example, `deadline` is reset in a gossip run, which has no server to enforce it.
    """
    devices = cast(Devices, run.devices)
    fields = type(devices).model_fields
    defaults = {name: fields[name].default for name in devices.ignored_settings(run)}
    return devices.model_copy(update=defaults)


class Uniform(Devices):
    """Every client has the same device."""

    key: ClassVar[str] = "uniform"  # `devices.name=uniform` selects this class.

    speed: Positive = 10.0
    """Compute speed in GFLOP/s."""
    bandwidth: Positive = 10.0
    """Upload bandwidth in Mbit/s."""
    download: NotNegative = 0.0
    """Download bandwidth in Mbit/s; 0 uses `bandwidth`."""
    latency: NotNegative = 0.02
    """One-way delay between a client and the core of the network, in seconds."""
    availability: Annotated[float, Field(ge=0, le=1)] = 1.0
    """Probability that a client is online in each period."""

    def device(self, client: int, rng: np.random.Generator) -> Device:
        """Return a device with the configured speed, bandwidth, latency and availability."""
        download = self.download or self.bandwidth
        return Device(self.speed, self.bandwidth, download, self.latency, self.availability)

    def check(self, run: RunSettings) -> None:
        """Reject rates in other units, an availability near zero, and an impossible deadline."""
        super().check(run)
        self._check_rates(speed=self.speed, bandwidth=self.bandwidth, download=self.download)
        if self.availability < MIN_AVAILABILITY:
            raise ValueError(
                f"devices.availability={self.availability:g}: no client would ever be available; "
                f"use a fraction from {MIN_AVAILABILITY:g} to 1"
            )
        if self.origin:  # This is a custom subclass, which may give its clients other latencies.
            return
        deadline = effective_devices(run).deadline  # This is 0 if no deadline applies to the run.
        if 0 < deadline <= 2 * self.latency:
            raise ValueError(
                f"devices.deadline={self.deadline:g}: no client can meet it, because latency alone "
                f"takes {2 * self.latency:g} s; raise the deadline"
            )


class LogNormalDevices(Uniform):
    """Devices with independent log-normal speeds and bandwidths around the given medians."""

    key: ClassVar[str] = "lognormal"

    speed_sigma: Sigma = 0.5
    """Standard deviation of the logarithm of the compute speed."""
    bandwidth_sigma: Sigma = 0.5
    """Standard deviation of the logarithm of the bandwidth, one factor for both directions."""

    def device(self, client: int, rng: np.random.Generator) -> Device:
        """Sample a client's device, with log-normally distributed speed and bandwidth.

        One random factor scales the median speed, and another scales both upload and download
        bandwidth.
        """
        speed, upload, download, latency, availability = super().device(client, rng)
        speed_factor = rng.lognormal(0, self.speed_sigma)
        link_factor = rng.lognormal(0, self.bandwidth_sigma)
        return Device(
            speed * speed_factor,
            upload * link_factor,
            download * link_factor,
            latency,
            availability,
        )
