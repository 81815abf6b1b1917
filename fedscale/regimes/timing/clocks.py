"""Choose the clock that simulates the duration of a run, and warn about what it leaves out."""

from __future__ import annotations

from typing import Any

from fedscale.core.part import RunSettings, overrides_hook
from fedscale.regimes.asynchronous import AsyncGossip, AsyncServer
from fedscale.regimes.timing.async_gossip import AsyncGossipClock
from fedscale.regimes.timing.async_server import AsyncServerClock
from fedscale.regimes.timing.clock import Clock
from fedscale.regimes.timing.devices import effective_devices
from fedscale.regimes.timing.stragglers import DeadlineClock, SamplingClock
from fedscale.regimes.timing.synchronous import SynchronousClock


def clock_class(run: RunSettings) -> type[Clock]:
    """Return the `Clock` subclass that simulates time for the run's protocol and devices."""
    protocol = run.regime
    if isinstance(protocol, AsyncServer | AsyncGossip):
        has_server = protocol.server
        return AsyncServerClock if has_server else AsyncGossipClock

    # `drops_clients` is true if the `devices.*` settings give a deadline or over-selection, with
    # which the server ends a round without its slowest clients.
    if effective_devices(run).drops_clients:
        return DeadlineClock

    # The remaining two clocks differ in how they treat a sampled client that is offline:
    # `SamplingClock` replaces it with another client, and `SynchronousClock` waits for it.
    clock_may_choose = protocol._accepts_cohorts()  # A cohort is the set of a round's clients.
    # `offers` lists a protocol's properties. "all clients" means that all take part in every round.
    samples_clients = "all clients" not in protocol.offers
    if run.privacy:  # Privacy accounting relies on the sampled clients, so none may be replaced.
        return SynchronousClock
    if clock_may_choose and samples_clients:
        return SamplingClock
    return SynchronousClock


def timing_warnings(run: Any) -> list[str]:
    """Warn if the method trains during aggregation, as by distillation, which is not timed."""
    if run.devices is None:  # The run does not simulate time.
        return []
    # A custom algorithm that aggregates with a public dataset is assumed to distill on it.
    distills = run.algorithm and run.data.public and overrides_hook(run.algorithm, "aggregate")
    # `run.serves` is true if the server trains a final model after the last round.
    trains_final_model = run.serves
    # `run.merge` is the aggregation rule. The rule "ntk" trains with the neural tangent kernel.
    if distills or trains_final_model or run.merge.key == "ntk":
        return ["sim_seconds leaves out the training that this method does during aggregation"]
    return []
