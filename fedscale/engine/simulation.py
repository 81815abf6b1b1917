"""Execute a run's rounds while simulating the time they would take on the clients' devices.

A `Workload` describes the computation and the messages of clients, a `Fleet` the speeds of their
devices, and the `Clock` turns both into time. From its base class, the executor has `run`, `pool`,
the clients' sample counts `samples`, and `versions`: the older global models from which
asynchronous clients are still training, by version number.

An exchange is one pass of training, sending and aggregating; a round may have several. Workers
report what clients did in it as `work`: arrays with one column per client and four rows, which hold
the client's ID, its number of training loops, and the bytes that it uploaded and downloaded.
"""

from __future__ import annotations

import json
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.engine import rows
from fedscale.engine.errors import error_context
from fedscale.engine.execution import PendingStep, StepExecutor
from fedscale.part import overrides_hook
from fedscale.payload import ClientStats
from fedscale.records.checkpoint import Checkpoint
from fedscale.records.state import Block
from fedscale.steps.step import Step
from fedscale.steps.waves import count_clients, uniform_step
from fedscale.timing._clocks import clock_class
from fedscale.timing.clock import Clock
from fedscale.timing.events import EventClock
from fedscale.timing.fleet import Fleet, SimulationError, Workload
from fedscale.timing.stragglers import DeadlineClock

if TYPE_CHECKING:
    from fedscale.engine.worker import ClientWorker


@dataclass
class TimedExecutor(StepExecutor):
    """Runs synchronous or asynchronous rounds on the workers and tracks their simulated duration.

    A round's results must be collected before the next round is planned, because the plan depends
    on the simulated time.
    """

    clock: Clock = field(init=False)

    def restore(
        self, client_stats: ClientStats, saved: Checkpoint | None, devices: Any = None
    ) -> None:
        """Create the simulated clock, resuming from the checkpoint `saved` if there is one.

        Call this after the workers' client state has been initialized or restored.
        """
        # `dense` means that workers process all their clients at once, and only an asynchronous
        # server has models in flight.
        if self.dense and self.run.regime._models_in_flight(self.run):
            raise SimulationError(
                f"{self.run.regime.as_setting}: a custom component needs all clients at once, "
                "which an asynchronous server cannot provide; use regime.name=server, or make the "
                "component work on subsets of clients and set cohort_aware = True on its class "
                "(see docs/scaling.md)"
            )
        clock_type = clock_class(self.run)
        self.versions = {}
        arrays = dict(saved.simulation) if saved else {}  # the result of `state`, below
        clock_state = json.loads(arrays.pop("clock").tobytes()) if arrays else None
        if clock_state:
            workload = Workload(**clock_state["initial"])
        else:
            # These clocks need a client's full cost before it trains, to decide who finishes when.
            plans_ahead = issubclass(clock_type, DeadlineClock | EventClock)
            measurement = self.pool.call(0, measure_workload, plans_ahead)  # on worker 0
            workload = self.pool.get(measurement)
        # Each round's workload takes its operation counts from this initial measurement.
        self.initial = workload
        self.clock = clock_type(Fleet(self.run, self.samples, devices), workload, client_stats)
        if clock_state:
            self.clock.restore(clock_state)
        for key, value in arrays.items():  # The other arrays are those of older global models.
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
            # A model from a checkpoint is a dict, and a newer one may be a Ray reference.
            model = version if isinstance(version, dict) else self.pool.get(version)
            arrays |= {f"{number}.{name}": value for name, value in model.items()}
        return arrays

    def _row(
        self, pending: PendingStep, exchanges: list[tuple[Step, list[rows.StageReport]]]
    ) -> dict[str, Any]:
        """Advance the simulated clock to the end of a round, and add the time to its metrics."""
        row = super()._row(pending, exchanges)
        for step, reports in exchanges:
            ids, workload = self._measured_workload(step, reports)
            row |= self.clock.finish(step, ids, workload)
        return row

    def _measured_workload(
        self, step: Step, reports: list[rows.StageReport]
    ) -> tuple[np.ndarray, Workload]:
        """Return the sorted IDs of an exchange's clients, and their computation and messages."""
        groups = [group for report in reports for group in report.work]
        work = np.hstack([np.empty((4, 0)), *groups])  # The empty array allows for no groups.
        order = work[0].argsort(kind="stable")  # Sort the columns by client ID.
        ids, passes, message_bytes, model_bytes = work[:, order]
        # A message may also carry a few numbers, such as the client's loss.
        message_bytes += rows._SCALAR_BYTES * rows.extra_scalars(step, reports)
        # `links` are transfers that differ by receiver, and `delays` are the transfers and
        # computation that follow the exchange. Both are lists of rows.
        links = [link for report in reports for link in report.links]
        delays = sorted(delay for report in reports for delay in report.delays)
        workload = replace(
            self.initial,
            passes=passes,
            message_bytes=message_bytes,
            model_bytes=model_bytes,
            links=np.array(links, float) if links else None,
            delays=np.array(delays, float) if delays else None,
        )
        return ids.astype(np.int64), workload


def measure_workload(worker: ClientWorker, rehearse: bool) -> Workload:
    """Measure the FLOPs per training sample, without changing the clients' models.

    Args:
        worker: the worker that stores client 0.
        rehearse: whether to run a trial update that also counts training loops and message bytes.
            The largest client takes it, or all of the worker's if they must be processed at once.
    """
    context = worker.context
    run = context.run
    largest_client = context.client_stats["samples"].argmax()
    ids = context.ids if context.dense else np.array([largest_client])
    with error_context("measuring the model's cost", ids):
        training_flops, forward_flops = context.flops_per_sample
    if run.trains and overrides_hook(run.optimizer, "perturb"):
        training_flops *= 2  # SAM computes two gradients per step.
    workload = Workload(training_flops, forward_flops)
    if not rehearse:
        return workload

    step = uniform_step(round=1, clients=run.data.clients, ids=ids)
    if run.algorithm is None:  # One mini-batch shows how many training loops an update has.
        one_batch_each = count_clients(run.data.clients, ids)  # Each ID occurs once.
        step = step.replace(step_limits=one_batch_each)
    trainer = worker.trainer(step)
    # This `store` discards the trained models.
    trainer.train(ids, worker.state.row_bytes, read=worker.state.read, store=lambda *_: None)
    _, passes, message_bytes, model_bytes = np.hstack(trainer.report.work)
    return replace(
        workload,
        passes=float(np.mean(passes)),
        message_bytes=float(np.mean(message_bytes)),
        model_bytes=float(np.mean(model_bytes)),
    )
