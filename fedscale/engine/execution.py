"""Execute each round as calls on the workers, the processes that simulate the clients.

A round passes through five stages: select, broadcast, train, aggregate and finish. This code runs
in the orchestrator, which hands Ray references from stage to stage and never holds clients' state.

One pass through the stages is called an exchange, because the clients send messages once in it. A
synchronous round usually has one exchange, but a method may ask for several. An asynchronous round
instead makes one pass for each of its waves, which are successive batches of client updates.

`StepExecutor.submit` takes the plan of a round, which is a `Step`, and starts all its calls. Each
exchange or wave of that round is planned by a `Step` of its own. `StepExecutor.collect` later waits
for the calls and turns their reports into a row of results.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.algorithms._runtime.declarations import exchanges
from fedscale.algorithms._runtime.effort import Effort
from fedscale.engine import rows
from fedscale.engine._algorithms.live_gossip import LiveGossipStages
from fedscale.engine._asynchronous import AsyncGossipStages, AsyncServerStages
from fedscale.engine._gossip import GossipStages
from fedscale.engine._server import ServerStages
from fedscale.engine._stages import Future, Stages, Updates, Workers
from fedscale.steps._position import Position
from fedscale.steps.step import Step
from fedscale.steps.waves import ServerWave
from fedscale.updates._transform import UpdateTransform, active_transforms

if TYPE_CHECKING:
    from fedscale.engine.worker import ClientWorker


def _run_round(stages: Stages[Updates]) -> None:
    """Run one round of any protocol, or one of its exchanges or asynchronous waves."""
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
        observer: computes the protocol's diagnostics, or None. Its `watch` compares the clients'
            parameters before and after a round, and `columns` converts that to result columns.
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
            # `surveys` tells whether the diagnostics need the clients' losses before this round.
            if self.observer.surveys(step):
                pending.client_stats = self.call_all("collect_client_stats")
        try:
            self._submit_exchanges(pending)
        except BaseException:
            self._discard_live_nodes()
            raise
        if self.observer is not None:
            pending.diagnostics = self._submit_diagnostics(step, snapshots_before)
        return pending

    def _enter_round(self, round: int) -> None:
        """Give the workers the training data of `round`, if an attack has begun or ended."""
        # Transforms are the privacy, compression and attack components. An attack may act in only
        # some of the rounds, and may change the training data while it does.
        active = active_transforms(self.run, round)
        if self.run.attack and active != self._active_transforms:
            for answer in self.call_all("_enter_round", round):
                self.pool.get(answer)
        self._active_transforms = active

    def _discard_live_nodes(self) -> None:
        """Make the workers drop their live nodes, if they have any, after a round has failed.

        Live nodes are gossip clients that stay on the device for all exchanges of a round. Until
        that round ends, their worker has global PyTorch hooks installed and has not restored the
        random generators. Dropping the nodes undoes both, which matters if the worker runs in the
        user's own process.
        """
        if self.has_live_nodes:
            # None means "undecided", which makes the next round create the nodes again if it can.
            self.has_live_nodes = None
            self.call_all("discard_nodes")

    def _submit_diagnostics(self, step: Step, snapshots_before: list[Future]) -> Future:
        """Start to compare the clients' parameters from before a round with those after it."""
        snapshots_after = self.call_all("snapshot")
        measure = self.observer.watch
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
            if exchange.waves:  # Only an asynchronous round has waves.
                for stages in self._wave_stages(exchange, pending.reports):
                    _run_round(stages)
                executed = pending.step  # The round's own plan summarizes all its waves.
            else:
                stages = self._stages(exchange, pending.reports)
                _run_round(stages)
                executed = stages.step  # An algorithm's `select` hook may have changed the plan.
            # The stages have appended their reports to `pending.reports`.
            pending.exchanges.append((executed, slice(first_report, len(pending.reports))))

    @cached_property
    def _batches(self) -> int:
        """The number of mini-batches per round if clients mix after each one; otherwise 0."""
        # `samples` has each client's number of training samples, and `regime` is the protocol.
        largest_client_size = int(self.samples.max(initial=0))
        return self.run.regime._batches_per_round(self.run, largest_client_size)

    def _exchanges(self, step: Step) -> Iterable[Step]:
        """Return the plan of each exchange, given the plan `step` of the whole round."""
        # This is the number of exchanges that the algorithm declares for one update, by default 1.
        # An update is the round's training, or one mini-batch if clients mix after each one.
        exchanges_per_update = exchanges(self.run.algorithm)
        mixes_every_batch = self._batches > 0
        if step.train and (exchanges_per_update != 1 or mixes_every_batch):
            return self._divide_round(step, exchanges_per_update)
        if mixes_every_batch:
            # This round does not train. With `remember`, clients still keep their optimizer state,
            # as they do in every round of a run that mixes after each mini-batch.
            return [step.replace(remember=True)]
        return [step]

    def _divide_round(self, step: Step, exchanges_per_update: int) -> Iterator[Step]:
        """Yield the plan of each exchange of a training round that is divided into exchanges.

        With two exchanges per update and three mini-batches, the pair (batch, exchange) runs
        through (1, 1), (1, 2), (2, 1), (2, 2), (3, 1) and (3, 2). If clients do not mix after each
        mini-batch, the pairs are only (0, 1) and (0, 2), where batch 0 stands for the whole round.
        """
        mixes_every_batch = self._batches > 0
        num_updates = self._batches if mixes_every_batch else 1
        num_exchanges = num_updates * exchanges_per_update
        for index in range(num_exchanges):
            is_last = index == num_exchanges - 1
            position = Position(
                exchange=index % exchanges_per_update + 1,
                exchanges=exchanges_per_update,
                batch=index // exchanges_per_update + 1 if mixes_every_batch else 0,
                is_last=is_last,
            )
            # Clients always keep their optimizer state between the exchanges of a round. They keep
            # it beyond the last one if the round's plan says so or if they mix after every batch.
            keeps_optimizer_state = step.remember or mixes_every_batch or not is_last
            # The field `wave` numbers the parts of any divided round, which here are exchanges.
            yield step.replace(wave=index, remember=keeps_optimizer_state, _position=position)

    def _stages(self, step: Step, reports: list[Future]) -> Stages[Any]:
        """Return the implementation of the stages that suits a synchronous exchange."""
        if ServerStages.suits(self, step):  # All clients get the same aggregate.
            return ServerStages(self, step, reports)
        if LiveGossipStages.suits(self, step):  # Clients can stay on the device between exchanges.
            return LiveGossipStages(self, step, reports)
        return GossipStages(self, step, reports)

    def _wave_stages(self, step: Step, reports: list[Future]) -> Iterator[Stages[Any]]:
        """Yield the stages of each wave of an asynchronous round."""
        for wave in step.waves:
            if isinstance(wave, ServerWave):
                yield AsyncServerStages(self, wave.step, reports, wave)
            else:
                yield AsyncGossipStages(self, wave.step, reports, wave)

    def collect(self, pending: PendingStep) -> dict[str, Any]:
        """Wait for a submitted round and return its training metrics as a `rounds` table row."""
        return self._row(pending, self._reports(pending))

    def _reports(self, pending: PendingStep) -> list[tuple[Step, list[rows.StageReport]]]:
        """Wait for a submitted round, and return each exchange with its reports."""
        # Waiting in the order of submission raises the first error, not one that follows from it.
        for answer in pending.client_stats:
            self.pool.get(answer)
        results = [self.pool.get(answer) for answer in pending.reports]
        # Calls that have nothing to report return None.
        return [
            (step, [report for report in results[part] if report])
            for step, part in pending.exchanges
        ]

    def _row(
        self, pending: PendingStep, exchanges: list[tuple[Step, list[rows.StageReport]]]
    ) -> dict[str, Any]:
        """Return a round's training metrics and diagnostics, given each exchange's reports."""
        client_stats = None
        if pending.client_stats:
            client_stats = self.collect_client_stats(pending.client_stats)
        reports = [report for _, exchange_reports in exchanges for report in exchange_reports]
        last_step, _ = exchanges[-1]
        # The column "rho" holds the mixing factor ρ of the round's mixing matrix. With many clients
        # it is costly and skipped in most rounds, but the diagnostics always need it.
        row = rows.step_row(
            last_step, reports, always_rho=self.observer is not None, exchanges=exchanges
        )
        for report in reports:
            self.effort.add(report.effort)
        # The columns on training work are None if clients take no gradient steps, which includes
        # runs with the neural tangent kernel (NTK) aggregation rule.
        if not self.run.trains or self.run.merge.key == "ntk":
            row |= dict.fromkeys(("gradient_steps", "gradient_samples", "trained_weights"))
        if self.observer is not None:
            watched = self.pool.get(pending.diagnostics)
            row |= self.observer.columns(pending.step, watched, row["rho"], client_stats)
        return row

    def collect_client_stats(self, submitted: list[Future] | None = None) -> dict[str, np.ndarray]:
        """Collect the per-client measurements, such as losses, that are needed to plan a round.

        The communication protocol's `collect_client_stats` method defines the measurements. Pass
        `submitted` to wait for worker calls that were already started.
        """
        answers = submitted or self.call_all("collect_client_stats")
        # Each worker returns a list with one dict of arrays for each chunk of its clients.
        chunks = [chunk for answer in answers for chunk in self.pool.get(answer)]
        return {key: np.concatenate([chunk[key] for chunk in chunks]) for key in chunks[0]}

    def _validate(self, round: int, ids: np.ndarray) -> float:
        """Evaluate the clients `ids` on their validation samples, for early stopping.

        Return the weighted mean of the monitored metric, or NaN if that mean is undefined.
        """
        # `by_owner` splits the client IDs `ids` into one array per worker.
        answers = [
            self.pool.call(index, "_validate", round, owned)
            for index, owned in enumerate(self.by_owner(ids))
        ]
        # Each worker returns an array (2, clients) with its clients' values and their weights.
        values, weights = np.concatenate([self.pool.get(answer) for answer in answers], axis=1)
        mean = rows.weighted_mean(values, weights)
        return np.nan if mean is None else mean

    def evaluate(self, round: int, ids: np.ndarray) -> tuple[list[dict[str, Any]], dict[str, Any]]:
        """Evaluate clients `ids`; return each worker's per-client metrics and the overall ones."""
        # Each call returns two references: one to the per-client metrics, and one to a summary.
        # Worker 0 combines the summaries, which therefore need not pass through this process.
        results = [
            self.pool.call(index, "evaluate", round, owned, returns=2)
            for index, owned in enumerate(self.by_owner(ids))
        ]
        reports, summaries = zip(*results, strict=True)
        population = self.pool.call(0, "summarize", round, ids, *summaries)
        return [self.pool.get(report) for report in reports], self.pool.get(population)
