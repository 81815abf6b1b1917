"""Execute a run's rounds while simulating the time they would take on the clients' devices.

A `Workload` describes the computation and the messages of clients, a `Fleet` the speeds of their
devices, and a `Clock` turns both into time. `measure_workload` estimates the workload before the
first round. After each round, `TimedExecutor` advances the clock by the work that the workers have
reported.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.core.part import overrides_hook
from fedscale.core.payload import ClientStats
from fedscale.core.steps.step import Step
from fedscale.core.steps.waves import count_clients, uniform_step
from fedscale.engine import rows
from fedscale.engine.errors import error_context
from fedscale.engine.rounds.execution import PendingStep, StepExecutor
from fedscale.regimes.timing.clock import Clock
from fedscale.regimes.timing.clocks import clock_class
from fedscale.regimes.timing.events import EventClock
from fedscale.regimes.timing.fleet import Fleet, SimulationError, Workload
from fedscale.regimes.timing.stragglers import DeadlineClock
from fedscale.store.checkpoints.checkpoint import Checkpoint
from fedscale.store.checkpoints.state import Block

if TYPE_CHECKING:
    from fedscale.engine.worker import ClientWorker


@dataclass
class TimedExecutor(StepExecutor):
    """Runs synchronous or asynchronous rounds on the workers and tracks their simulated duration.

    A round's results must be collected before the next round is planned, because the plan depends
    on the simulated time.
    """

    # The base class provides the run's configuration `run`, the `pool` of worker processes, and
    # `samples`, the number of training samples of each client.
    clock: Clock = field(init=False)

    def restore(
        self, client_stats: ClientStats, saved: Checkpoint | None, devices: Any = None
    ) -> None:
        """Create the simulated clock, resuming from the checkpoint `saved` if there is one.

        Call this after the workers' client state has been initialized or restored.
        """
        self._check_protocol()
        clock_type = clock_class(self.run)
        # Asynchronous clients may still be training from older global models. The base class keeps
        # those models in `versions`, by version number.
        self.versions = {}
        # A checkpoint has the arrays that `state` returns: "clock", and those of the older models.
        saved_arrays = dict(saved.simulation) if saved else {}
        clock_state = json.loads(saved_arrays.pop("clock").tobytes()) if saved_arrays else None
        if clock_state:
            workload = Workload(**clock_state["initial"])
        else:
            workload = self._measure_initial_workload(clock_type)
        # Each round's workload takes its operation counts from this initial measurement.
        self.initial = workload
        fleet = Fleet(self.run, self.samples, devices, self.epoch_lengths)
        self.clock = clock_type(fleet, workload, client_stats)
        if clock_state:
            self.clock.restore(clock_state)
        for key, value in saved_arrays.items():
            version, _, name = key.partition(".")  # "3.head.bias" is "head.bias" of version 3.
            self.versions.setdefault(int(version), {})[name] = value

    def _check_protocol(self) -> None:
        """Reject an asynchronous server if a custom component needs all clients at once."""
        # `dense` is set if the workers process all their clients at once. `_models_in_flight`
        # counts the older global models that the server keeps, and is 0 unless it is asynchronous.
        if self.dense and self.run.regime._models_in_flight(self.run):
            raise SimulationError(
                f"{self.run.regime.as_setting}: a custom component needs all clients at once, "
                "which an asynchronous server cannot provide; use regime.name=server, or make the "
                "component work on subsets of clients and set cohort_aware = True on its class "
                "(see docs/reference/scaling.md)"
            )

    def _measure_initial_workload(self, clock_type: type[Clock]) -> Workload:
        """Run `measure_workload` on worker 0, and wait for its result."""
        # These clocks need a client's full cost before it trains, to decide who finishes when.
        needs_trial_update = issubclass(clock_type, DeadlineClock | EventClock)
        measurement = self.pool.call(0, measure_workload, needs_trial_update)
        return self.pool.get(measurement)

    def state(self) -> Block:
        """Return the simulation's state as named arrays for a checkpoint.

        The arrays hold the JSON-encoded clock and the older global models from which asynchronous
        clients are still training.
        """
        text = json.dumps(self.clock.state() | {"initial": vars(self.initial)})
        arrays = {"clock": np.frombuffer(text.encode(), np.uint8)}
        for version, stored in self.versions.items():
            # A model from a checkpoint is a dict, and a newer one may be a Ray reference.
            model = stored if isinstance(stored, dict) else self.pool.get(stored)
            arrays |= {f"{version}.{name}": value for name, value in model.items()}
        return arrays

    def _row(
        self, pending: PendingStep, reports_by_exchange: list[tuple[Step, list[rows.StageReport]]]
    ) -> dict[str, Any]:
        """Return a finished round's row of the results table, with the simulated time added.

        An exchange is one cycle of training, sending and aggregating, and a round may have several.
        `reports_by_exchange` has the plan (`Step`) of each one, and the workers' reports on it.
        """
        row = super()._row(pending, reports_by_exchange)  # the training metrics, by column name
        for step, reports in reports_by_exchange:
            ids, workload = self._measured_workload(step, reports)
            # `finish` advances the clock and returns the timing columns, such as "sim_seconds".
            row |= self.clock.finish(step, ids, workload)
        return row

    def _measured_workload(
        self, step: Step, reports: list[rows.StageReport]
    ) -> tuple[np.ndarray, Workload]:
        """Return the sorted IDs of an exchange's clients, and their computation and messages."""
        # A worker reports one array of shape (4, clients) for each group of clients that it has
        # trained. The rows hold the client IDs, the number of local training loops (2 for Ditto,
        # which trains two models), the bytes uploaded, and the bytes downloaded.
        groups = [group for report in reports for group in report.work]
        work = np.hstack([np.empty((4, 0)), *groups])  # `hstack` needs at least one array.
        by_client_id = work[0].argsort(kind="stable")
        ids, training_loops, uploaded_bytes, downloaded_bytes = work[:, by_client_id]
        # A message may also carry a few numbers, such as the client's loss.
        uploaded_bytes += rows.SCALAR_BYTES * rows.extra_scalars(step, reports)
        # A client whose messages differ by receiver reports each as (sender, receiver, bytes).
        links = [link for report in reports for link in report.links]
        # Extra work after the exchange is (client ID, bytes sent, bytes received, operations).
        delays = sorted(delay for report in reports for delay in report.delays)
        workload = replace(
            self.initial,
            passes=training_loops,
            message_bytes=uploaded_bytes,
            model_bytes=downloaded_bytes,
            links=np.array(links, float) if links else None,
            delays=np.array(delays, float) if delays else None,
        )
        return ids.astype(np.int64), workload


def measure_workload(worker: ClientWorker, rehearse: bool) -> Workload:
    """Measure the FLOPs per training sample, without changing the clients' models.

    Args:
        worker: the worker that stores client 0.
        rehearse: whether to run a trial update that also counts training loops and message bytes.
    """
    context = worker.context
    run = context.run
    largest_client = context.client_stats["samples"].argmax()
    # Only the largest client is measured, unless the worker must process all its clients at once.
    ids = context.ids if context.dense else np.array([largest_client])
    with error_context("measuring the model's cost", ids):
        training_flops, forward_flops = context.flops_per_sample
    if run.trains and overrides_hook(run.optimizer, "perturb"):
        training_flops *= 2  # SAM computes two gradients per step.
    workload = Workload(training_flops, forward_flops)
    if not rehearse:
        return workload

    # The trial is a round in which the clients `ids` train and are averaged with equal weights.
    step = uniform_step(round=1, clients=run.data.clients, ids=ids)
    # The number of training loops does not depend on their length, so the trial is limited to one
    # mini-batch per client. A method that is written as an `Algorithm` class runs without a limit.
    if run.algorithm is None:
        # `count_clients` counts how often each client occurs in `ids`, which is once.
        one_batch_each = count_clients(run.data.clients, ids)
        step = step.replace(step_limits=one_batch_each)
    trainer = worker.trainer(step)
    # The trainer reads the clients' stored models, and this `store` discards the trained ones.
    trainer.train(ids, worker.state.row_bytes, read=worker.state.read, store=lambda *_: None)
    # The report has the same four rows as in `_measured_workload`, with one column per client.
    _, training_loops, uploaded_bytes, downloaded_bytes = np.hstack(trainer.report.work)
    return replace(
        workload,
        passes=float(np.mean(training_loops)),
        message_bytes=float(np.mean(uploaded_bytes)),
        model_bytes=float(np.mean(downloaded_bytes)),
    )
