"""Execute each round as calls on the workers, the processes that simulate the clients.

This code runs in the orchestrator, the process that directs a run. It passes Ray references from
one worker call to the next, and never holds the clients' state.

`StepExecutor.submit` takes the plan of a round, which is a `Step`, and starts all its calls.
`StepExecutor.collect` later waits for the calls and turns their reports into a row of results.

A round usually runs five stages once: select, broadcast, train, aggregate and finish. Two kinds of
round are divided into parts, each of which has its own `Step` and runs all five stages:

- If the clients send messages several times in a round, each of these times is an exchange. An
  ordinary round counts as a single exchange.
- An asynchronous round is divided into waves, which are successive batches of client updates.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.algorithms.runtime.declarations import exchanges
from fedscale.algorithms.runtime.effort import Effort
from fedscale.core.columns import RATE
from fedscale.core.steps.position import Position
from fedscale.core.steps.step import Step
from fedscale.core.steps.waves import ServerWave
from fedscale.engine import rows
from fedscale.engine.algorithm.live_gossip import LiveGossipStages
from fedscale.engine.evaluation.evaluation_reports import PopulationReport, WorkerReport
from fedscale.engine.rounds.asynchronous import AsyncGossipStages, AsyncServerStages
from fedscale.engine.rounds.gossip import GossipStages
from fedscale.engine.rounds.server import ServerStages
from fedscale.engine.rounds.stages import Future, Stages, Workers
from fedscale.local.sgd import reported_rate
from fedscale.updates.transform import UpdateTransform, active_transforms

if TYPE_CHECKING:
    from fedscale.engine.worker import ClientWorker


def _run_round[Updates](stages: Stages[Updates]) -> None:
    """Run the five stages once: for a whole round, or for one part of a divided round."""
    cohort = stages.select()
    messages = stages.broadcast(cohort)
    updates = stages.train(cohort, messages)  # Local training, then the transforms.
    models = stages.aggregate(updates)  # The aggregation rule, then the server optimizer.
    stages.finish(models)


def _initial_effort(worker: ClientWorker) -> rows.StageReport | None:
    """Report any training in an algorithm's `initialize`, which counts towards the first round."""
    assert worker.algorithm is not None
    effort = worker.algorithm.initial_effort
    return rows.StageReport(effort=effort) if effort.samples else None


@dataclass
class PendingStep:
    """References to the future results of a round that was submitted to the workers.

    Attributes:
        reports: the losses, bytes and durations of each call, in the order of submission.
        diagnostics, client_stats: the measurements for convergence diagnostics, if enabled.
        exchanges: for each exchange, the plan that was executed and its slice of `reports`.
    """

    step: Step
    reports: list[Future] = field(default_factory=list)
    diagnostics: Future = None
    client_stats: list[Future] = field(default_factory=list)
    exchanges: list[tuple[Step, slice]] = field(default_factory=list)


@dataclass
class StepExecutor(Workers):
    """Submits each round to the workers, and collects the results.

    The base class provides the configuration `run` and access to the workers. `pool.call(index,
    method, *args)` starts a method on one worker and returns a reference to its result, for which
    `pool.get` waits. `call_all` starts a method on every worker.

    Attributes:
        observer: the object that computes the protocol's convergence diagnostics, or None if the
            run records none.
        effort: the total training work of the rounds that have been collected.
    """

    observer: Any = None
    effort: Effort = field(default_factory=Effort)
    _active_transforms: list[UpdateTransform] | None = field(default=None, init=False)

    def submit(self, step: Step) -> PendingStep:
        """Submit one round's training and aggregation to the workers, without waiting for them."""
        pending = PendingStep(step)
        self._enter_round(step.round)
        snapshots_before = []
        if self.observer is not None:
            # Each worker's snapshot holds the current parameters of its clients.
            snapshots_before = self.call_all("snapshot")
            needs_client_losses = self.observer.surveys(step)
            if needs_client_losses:
                pending.client_stats = self.call_all("collect_client_stats")
        try:
            self._submit_exchanges(pending)
        except BaseException:
            self._discard_live_nodes()
            raise
        averaging = self.run.weight_averaging
        if averaging is not None and averaging._is_due(step.round):
            pending.reports += self.call_all("update_averages", step.round)
        if self.observer is not None:
            pending.diagnostics = self._submit_diagnostics(step, snapshots_before)
        return pending

    def _enter_round(self, round: int) -> None:
        """Give the workers the training data of `round`, if an attack has begun or ended."""
        # Transforms are the privacy, compression and attack components. An attack may act in only
        # some of the rounds, and may change the training data while it does.
        active = active_transforms(self.run, round)
        if self.run.attack and active != self._active_transforms:
            for future in self.call_all("_enter_round", round):
                self.pool.get(future)
        self._active_transforms = active

    def _discard_live_nodes(self) -> None:
        """Make the workers drop their live nodes, if they have any, after a round has failed.

        Live nodes are gossip clients that stay on the device for all exchanges of a round. Until
        that round ends, their worker has global PyTorch hooks installed and has not restored the
        random generators. Dropping the nodes undoes both, which matters if the worker runs in the
        user's own process.
        """
        # `LiveGossipStages.suits` sets this inherited attribute to True when it creates the nodes.
        # It tries to create them only while the attribute is None, so the attribute is reset here.
        if self.has_live_nodes:
            self.has_live_nodes = None
            self.call_all("discard_nodes")

    def _submit_diagnostics(self, step: Step, snapshots_before: list[Future]) -> Future:
        """Start to compare the clients' parameters from before a round with those after it."""
        snapshots_after = self.call_all("snapshot")
        measure = self.observer.watch  # This function computes the diagnostics.
        # The worker's method "watch" joins the first half of the snapshots into `before` and the
        # second half into `after`. It then returns `measure(step, before, after)`.
        return self.pool.call(0, "watch", measure, step, *snapshots_before, *snapshots_after)

    def _submit_exchanges(self, pending: PendingStep) -> None:
        """Submit each exchange of a round, and record it and its reports in `pending`."""
        for exchange in self._exchanges(pending.step):
            first_report = len(pending.reports)
            starts_run = pending.step.round == 1 and not pending.exchanges
            if starts_run and self.run.algorithm is not None:
                pending.reports.append(self.pool.call(0, _initial_effort))
            if exchange.waves:  # The round is asynchronous.
                self._submit_waves(exchange, pending.reports)
                executed = pending.step  # The results describe all waves by the round's own plan.
            else:
                executed = self._submit_synchronous(exchange, pending.reports)
            pending.exchanges.append((executed, slice(first_report, len(pending.reports))))

    def _submit_waves(self, step: Step, reports: list[Future]) -> None:
        """Submit each wave of an asynchronous round, and append its reports to `reports`."""
        for wave in step.waves:
            if isinstance(wave, ServerWave):
                _run_round(AsyncServerStages(self, wave.step, reports, wave))
            else:
                _run_round(AsyncGossipStages(self, wave.step, reports, wave))

    def _submit_synchronous(self, step: Step, reports: list[Future]) -> Step:
        """Submit one synchronous exchange, and append its reports to `reports`.

        Return the plan that is executed. It differs from `step` if an algorithm's `select` hook has
        chosen other clients or neighbours.
        """
        stages = self._stages(step, reports)
        _run_round(stages)
        return stages.step

    def _stages(self, step: Step, reports: list[Future]) -> Stages[Any]:
        """Return the implementation of the stages that suits a synchronous exchange."""
        if ServerStages.suits(self, step):  # All clients get the same aggregate.
            return ServerStages(self, step, reports)
        if LiveGossipStages.suits(self, step):  # Clients can stay on the device between exchanges.
            return LiveGossipStages(self, step, reports)
        return GossipStages(self, step, reports)

    @cached_property
    def _batches_per_round(self) -> int:
        """The number of mini-batches per round if clients mix after each one; otherwise 0."""
        longest_epoch = int(self.epoch_lengths.max(initial=0))
        return self.run.regime._batches_per_round(self.run, longest_epoch)

    @property
    def _mixes_every_batch(self) -> bool:
        """Whether clients mix their models after every mini-batch, instead of once per round."""
        return self._batches_per_round > 0

    def _exchanges(self, step: Step) -> Iterable[Step]:
        """Return the plan of each exchange, given the plan `step` of the whole round."""
        # An algorithm declares how many exchanges it needs each time that its clients communicate.
        # The default is 1.
        declared_exchanges = exchanges(self.run.algorithm)
        mixes_every_batch = self._mixes_every_batch
        if step.train and (declared_exchanges != 1 or mixes_every_batch):
            return self._divide_round(step, declared_exchanges)
        if mixes_every_batch:
            # This round does not train, so it is not divided. Clients that mix after every batch
            # keep their optimizer state after all rounds, which the plan's `remember` requests.
            return [step.replace(remember=True)]
        return [step]

    def _divide_round(self, step: Step, declared_exchanges: int) -> Iterator[Step]:
        """Yield the plan of each exchange of a training round that is divided into exchanges.

        Suppose that the algorithm declares two exchanges. If clients mix after each of three
        mini-batches, the pair (batch, exchange) runs through (1, 1), (1, 2), (2, 1), (2, 2), (3, 1)
        and (3, 2). If they mix once per round, the pairs are only (0, 1) and (0, 2), where batch 0
        stands for the whole round.
        """
        mixes_every_batch = self._mixes_every_batch
        repetitions = self._batches_per_round if mixes_every_batch else 1
        num_exchanges = repetitions * declared_exchanges
        for index in range(num_exchanges):
            is_last = index == num_exchanges - 1
            position = Position(
                exchange=index % declared_exchanges + 1,
                exchanges=declared_exchanges,
                batch=index // declared_exchanges + 1 if mixes_every_batch else 0,
                is_last=is_last,
            )
            # Clients always keep their optimizer state between the exchanges of a round. They keep
            # it beyond the last one if the round's plan says so or if they mix after every batch.
            keeps_optimizer_state = step.remember or mixes_every_batch or not is_last
            # A `Step` has one field for its index within a divided round. The field is called
            # `wave` even if the round is divided into exchanges, as this one is.
            yield step.replace(wave=index, remember=keeps_optimizer_state, _position=position)

    def collect(self, pending: PendingStep) -> dict[str, Any]:
        """Wait for a submitted round and return its training metrics as a `rounds` table row."""
        return self._row(pending, self._reports(pending))

    def _reports(self, pending: PendingStep) -> list[tuple[Step, list[rows.StageReport]]]:
        """Wait for a submitted round, and return each exchange with its reports."""
        # Waiting in the order of submission raises the first error, not one that follows from it.
        for future in pending.client_stats:
            self.pool.get(future)
        results = [self.pool.get(future) for future in pending.reports]
        # Calls that have nothing to report return None.
        return [
            (step, [report for report in results[own_reports] if report])
            for step, own_reports in pending.exchanges
        ]

    def _row(
        self, pending: PendingStep, reports_by_exchange: list[tuple[Step, list[rows.StageReport]]]
    ) -> dict[str, Any]:
        """Return a round's training metrics and diagnostics, given each exchange's reports."""
        client_stats = None
        if pending.client_stats:
            client_stats = self.collect_client_stats(pending.client_stats)
        reports = [
            report for _, exchange_reports in reports_by_exchange for report in exchange_reports
        ]
        last_step, _ = reports_by_exchange[-1]
        # The column "rho" holds the mixing factor ρ of the round's mixing matrix. With many clients
        # it is costly and skipped in most rounds, but the diagnostics always need it.
        row = rows.step_row(
            last_step, reports, always_rho=self.observer is not None, exchanges=reports_by_exchange
        )
        for report in reports:
            self.effort.add(report.effort)
        # The columns on training work are None if clients take no gradient steps, which includes
        # runs with the neural tangent kernel (NTK) aggregation rule.
        if not self.run.trains or self.run.merge.key == "ntk":
            row |= dict.fromkeys(("gradient_steps", "gradient_samples", "trained_weights"))
        elif last_step.train and row[RATE] is None:  # Custom code may have logged its own rate.
            row[RATE] = reported_rate(self.run, last_step)
        if self.observer is not None:
            diagnostics = self.pool.get(pending.diagnostics)
            # `columns` converts the diagnostics to a dict of result columns.
            row |= self.observer.columns(pending.step, diagnostics, row["rho"], client_stats)
        return row

    def collect_client_stats(self, submitted: list[Future] | None = None) -> dict[str, np.ndarray]:
        """Collect the per-client measurements, such as losses, that are needed to plan a round.

        The communication protocol's `collect_client_stats` method defines the measurements. Pass
        `submitted` to wait for worker calls that were already started.
        """
        futures = submitted or self.call_all("collect_client_stats")
        # Each worker returns a list with one dict of arrays for each chunk of its clients.
        chunks = [chunk for future in futures for chunk in self.pool.get(future)]
        return {key: np.concatenate([chunk[key] for chunk in chunks]) for key in chunks[0]}

    def _validation_means(self, round: int, ids: np.ndarray) -> tuple[float, float]:
        """Evaluate the clients `ids` on their validation samples, for early stopping.

        The orchestrator calls this method before each evaluation. It returns the weighted means of
        the monitored metric and of the loss, each of which is NaN if it is undefined.
        """
        # `by_owner` splits the client IDs `ids` into one array per worker.
        futures = [
            self.pool.call(index, "_validate", round, owned)
            for index, owned in enumerate(self.by_owner(ids))
        ]
        # Each worker returns an array (3, clients) with its clients' values, losses and weights.
        reports = [self.pool.get(future) for future in futures]
        values, losses, weights = np.concatenate(reports, axis=1)
        value = rows.weighted_mean(values, weights)
        loss = rows.weighted_mean(losses, weights)
        return np.nan if value is None else value, np.nan if loss is None else loss

    def evaluate(self, round: int, ids: np.ndarray) -> tuple[list[WorkerReport], PopulationReport]:
        """Evaluate clients `ids`; return each worker's per-client metrics and the overall ones."""
        # Each call returns two references: one to the per-client metrics, and one to a summary.
        # Worker 0 combines the summaries, which therefore need not pass through this process.
        results = [
            self.pool.call(index, "evaluate", round, owned, returns=2)
            for index, owned in enumerate(self.by_owner(ids))
        ]
        reports, summaries = zip(*results, strict=True)
        overall_metrics = self.pool.call(0, "summarize", round, ids, *summaries)
        return [self.pool.get(report) for report in reports], self.pool.get(overall_metrics)
