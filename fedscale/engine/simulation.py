"""Execute a run's rounds while simulating the time they would take on the clients' devices."""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from fedscale.config import RunConfig
from fedscale.engine import rows, scheduling
from fedscale.engine.execution import PendingStep, StepExecutor
from fedscale.payload import Facts
from fedscale.records.checkpoint import Checkpoint
from fedscale.records.state import Block
from fedscale.regimes.asynchronous import AsyncGossip, AsyncServer
from fedscale.steps.step import Step
from fedscale.steps.waves import GossipWave, ServerWave
from fedscale.timing.async_gossip import AsyncGossipClock
from fedscale.timing.async_server import AsyncServerClock
from fedscale.timing.clock import Clock
from fedscale.timing.devices import effective_devices, selects_cohort
from fedscale.timing.events import EventClock
from fedscale.timing.fleet import Fleet, SimulationError, Workload
from fedscale.timing.stragglers import DeadlineClock, SamplingClock
from fedscale.timing.synchronous import SynchronousClock


def clock_class(run: RunConfig) -> type[Clock]:
    """Return the `Clock` subclass that simulates time for the run's protocol and devices."""
    if isinstance(run.regime, AsyncServer | AsyncGossip):
        return AsyncServerClock if run.regime.server else AsyncGossipClock
    if effective_devices(run).drops_clients:
        return DeadlineClock
    # Privacy accounting relies on the sampled cohort, so the server waits for offline clients.
    if selects_cohort(run) and "all clients" not in run.regime.offers and run.privacy is None:
        return SamplingClock
    return SynchronousClock


def timing_warnings(run: RunConfig) -> list[str]:
    """Return a warning if the simulated time will omit part of the method's training.

    Some methods train during aggregation, e.g. by distillation, which the simulation does not time.
    """
    if run.devices is None or not (run.serves or run.merge.key == "ntk"):
        return []
    return ["sim_seconds leaves out the training that this method does during aggregation"]


@dataclass
class TimedExecutor(StepExecutor):
    """Runs synchronous or asynchronous rounds on the workers and tracks their simulated duration.

    A round's results must be collected before the next round is planned, because the plan depends
    on the simulated time.

    Attributes:
        versions: the older global models from which asynchronous clients are still training.
    """

    clock: Clock = field(init=False)
    versions: dict[int, Any] = field(default_factory=dict)

    def restore(self, facts: Facts, saved: Checkpoint | None) -> None:
        """Create the simulated clock, resuming from the checkpoint `saved` if there is one.

        Call this after the workers' client state has been initialized or restored.
        """
        if self.dense and isinstance(self.run.regime, AsyncServer):
            raise SimulationError(
                f"{self.run.regime.as_setting}: a custom component needs all clients at once, "
                "which an asynchronous server cannot provide; use regime.name=server, or make the "
                "component work on subsets of clients and set cohort_aware = True on its class "
                "(see docs/scaling.md)"
            )
        kind, self.versions = clock_class(self.run), {}
        arrays = dict(saved.simulation) if saved else {}
        state = json.loads(arrays.pop("clock").tobytes()) if arrays else None
        if state:
            workload = Workload(**state["initial"])
        else:
            plans_ahead = issubclass(kind, DeadlineClock | EventClock)
            workload = self.pool.get(self.pool.call(0, "measure_workload", plans_ahead))
        self.initial, self.clock = workload, kind(Fleet(self.run, self.samples), workload, facts)
        if state:
            self.clock.restore(state)
        for key, value in arrays.items():
            number, _, name = key.partition(".")
            self.versions.setdefault(int(number), {})[name] = value

    def state(self) -> Block:
        """Return the simulation's state as named arrays for a checkpoint.

        The arrays hold the JSON-encoded clock and the older global models from which asynchronous
        clients are still training.
        """
        text = json.dumps(self.clock.state() | {"initial": vars(self.initial)})
        arrays = {"clock": np.frombuffer(text.encode(), np.uint8)}
        for number, version in self.versions.items():
            model = version if isinstance(version, dict) else self.pool.get(version)
            arrays |= {f"{number}.{name}": value for name, value in model.items()}
        return arrays

    def submit(self, step: Step) -> PendingStep:
        """Submit one round's training and aggregation to the workers, without waiting.

        An asynchronous round is submitted as consecutive batches of independent client updates.
        """
        if not step.waves:
            return super().submit(step)
        pending = PendingStep(step)
        for wave in step.waves:
            stages = self._server_wave if isinstance(wave, ServerWave) else self._gossip_wave
            stages(wave, pending.reports)
        return pending

    def _server_wave(self, wave: ServerWave, reports: list[Any]) -> None:
        call, cohort, messages = self.pool.call, wave.step.cohort.ids, []
        for index, ids in enumerate(scheduling.by_owner(cohort, self.layout)):
            if len(ids):
                numbers = sorted({*wave.bases[cohort.searchsorted(ids)].tolist()} - {wave.version})
                models = [self.versions[number] for number in numbers]
                sent, report = call(index, "train_stale", wave, ids, numbers, *models, returns=2)
                messages.append(sent)
                reports.append(report)
        kept = sorted(wave.in_use & {*range(wave.version, wave.version + len(wave.buffers))})
        shared, report, *models = call(0, "apply_updates", wave, *messages, returns=2 + len(kept))
        self.versions = {k: model for k, model in self.versions.items() if k in wave.in_use}
        self.versions.update(zip(kept, models, strict=True))
        reports += [report, *self._call_all("finish_step", False, shared)]

    def _gossip_wave(self, wave: GossipWave, reports: list[Any]) -> None:
        call, step, messages, private = self.pool.call, wave.step, [], {}
        everyone = np.arange(step.cohort.size)
        participants = everyone if self.dense else step.mixing.neighbourhood(wave.receivers)
        for index, ids in enumerate(scheduling.by_owner(participants, self.layout)):
            if len(ids):
                sent, private[index], report = call(index, "train_peers", step, ids, returns=3)
                messages.append(sent)
                reports.append(report)
        size = len(everyone) if self.dense else min(self.chunk, scheduling.MAX_RECEIVERS)
        for index, owned in enumerate(scheduling.by_owner(wave.receivers, self.layout)):
            for ids in scheduling.chunks(owned, size):
                reports.append(call(index, "mix_peers", step, ids, private[index], *messages))

    def collect(self, pending: PendingStep) -> dict[str, Any]:
        """Wait for a submitted round and return its metrics, including the simulated time.

        This advances the simulated clock to the end of the round.
        """
        row, step = super().collect(pending), pending.step
        reports = [report for report in map(self.pool.get, pending.reports) if report is not None]
        work = np.hstack([np.empty((4, 0)), *(chunk for each in reports for chunk in each.work)])
        ids, passes, message, model = work[:, work[0].argsort(kind="stable")]
        message += 4 * rows.extra_scalars(step, reports)
        measured = replace(self.initial, passes=passes, message_bytes=message, model_bytes=model)
        return row | self.clock.finish(step, ids.astype(np.int64), measured)
