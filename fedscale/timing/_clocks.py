"""Choose the clock that simulates a run's protocol and devices.

`run.regime` is the communication protocol, and `run.devices` the simulated hardware.
"""

from __future__ import annotations

from typing import Any

from fedscale.part import RunSettings, overrides_hook
from fedscale.regimes.asynchronous import AsyncGossip, AsyncServer
from fedscale.timing.async_gossip import AsyncGossipClock
from fedscale.timing.async_server import AsyncServerClock
from fedscale.timing.clock import Clock
from fedscale.timing.devices import effective_devices
from fedscale.timing.stragglers import DeadlineClock, SamplingClock
from fedscale.timing.synchronous import SynchronousClock


def clock_class(run: RunSettings) -> type[Clock]:
    """Return the `Clock` subclass that simulates time for the run's protocol and devices."""
    if isinstance(run.regime, AsyncServer | AsyncGossip):
        return AsyncServerClock if run.regime.server else AsyncGossipClock
    # A deadline or over-selection lets the server end a round without its slowest clients.
    if effective_devices(run).drops_clients:
        return DeadlineClock
    # `SamplingClock` chooses each round's clients itself, so that it can replace offline ones.
    clock_may_choose = run.regime._accepts_cohorts()
    samples_clients = "all clients" not in run.regime.offers
    # Privacy accounting relies on the sampled cohort, so a private run waits for offline clients.
    if clock_may_choose and samples_clients and not run.privacy:
        return SamplingClock
    return SynchronousClock


def timing_warnings(run: Any) -> list[str]:
    """Return a warning if the simulated time will omit part of the method's training.

    Some methods train during aggregation, e.g. by distillation, which the simulation does not time.
    """
    if run.devices is None:  # The run does not simulate time.
        return []
    # A custom algorithm that aggregates with a public dataset is assumed to distill on it.
    distills = run.algorithm and run.data.public and overrides_hook(run.algorithm, "aggregate")
    trains_final_model = run.serves  # on the server, after the last round
    # The aggregation rule "ntk" trains with the neural tangent kernel.
    if distills or trains_final_model or run.merge.key == "ntk":
        return ["sim_seconds leaves out the training that this method does during aggregation"]
    return []
