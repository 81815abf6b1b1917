"""Execute each round as calls on the workers, the processes that simulate the clients.

A round passes through five stages: select, broadcast, train, aggregate and finish. This code runs
in the orchestrator, which hands Ray references from stage to stage and never holds clients' state.

One pass through the stages is called an exchange, because the clients send messages once in it. A
synchronous round usually has one exchange, but a method may ask for several. An asynchronous round
instead makes one pass for each of its waves, which are successive batches of client updates.

`StepExecutor.submit` takes a `Step`, the plan of a round, and starts all its calls.
`StepExecutor.collect` later waits for them and turns their reports into a row of results.
"""

from __future__ import annotations

from collections.abc import Iterator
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
        before = []  # each worker's snapshot of its clients' parameters
        if self.observer is not None:
            before = self.call_all("snapshot")
            # `surveys` tells whether the diagnostics need the clients' losses before this round.
            if self.observer.surveys(step):
                pending.client_stats = self.call_all("collect_client_stats")
        try:
            self._submit_exchanges(pending)
        except BaseException:
            # Live nodes are gossip clients that stay on the device between exchanges. After an
            # error they are discarded, so that a worker in this process restores what their hooks
            # have changed.
            if self.has_live_nodes:
                self.has_live_nodes = None  # This means "undecided", so the next round checks anew.
                self.call_all("discard_nodes")
            raise
        if self.observer is not None:
            # Worker 0 joins the snapshots, and calls `observer.watch(step, before, after)` on them.
            snapshots = before + self.call_all("snapshot")
            pending.diagnostics = self.pool.call(0, "watch", self.observer.watch, step, *snapshots)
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

    def _submit_exchanges(self, pending: PendingStep) -> None:
        """Submit each exchange of a round, and record it and its reports in `pending`."""
        for exchange in self._exchanges(pending.step):
            first_report = len(pending.reports)
            starts_run = pending.step.round == 1 and not pending.exchanges
            if starts_run and self.run.algorithm is not None:
                pending.reports.append(self.pool.call(0, _initial_effort))
            if exchange.waves:  # The round is asynchronous.
                for stages in self._wave_stages(exchange, pending.reports):
                    _run_round(stages)
                executed = pending.step
            else:
                stages = self._stages(exchange, pending.reports)
                _run_round(stages)
                executed = stages.step  # An algorithm's `select` hook may have changed the plan.
            # The stages have appended their reports to `pending.reports`.
            pending.exchanges.append((executed, slice(first_report, len(pending.reports))))

    @cached_property
    def _batches(self) -> int:
        """The number of mini-batches per round if clients mix after each one; otherwise 0."""
        largest_client_size = int(self.samples.max(initial=0))
        return self.run.regime._batches_per_round(self.run, largest_client_size)

    def _exchanges(self, step: Step) -> Iterator[Step]:
        """Yield the step of each exchange of a round.

        An algorithm may need several exchanges per update, and these are repeated for every
        mini-batch if clients mix after each one. Two exchanges and three mini-batches give six.
        """
        exchanges_per_update = exchanges(self.run.algorithm)  # The default is 1.
        mixes_every_batch = self._batches > 0
        is_divided = step.train and (exchanges_per_update != 1 or mixes_every_batch)
        if not is_divided:
            # With `remember`, clients keep their optimizer state for the next step. They always
            # keep it if they mix after every mini-batch.
            yield step.replace(remember=True) if mixes_every_batch else step
            return
        total = exchanges_per_update * max(1, self._batches)
        for index in range(total):
            is_last = index == total - 1
            # Exchanges and mini-batches count from 1, and batch 0 stands for the whole round.
            position = Position(
                exchange=index % exchanges_per_update + 1,
                exchanges=exchanges_per_update,
                batch=index // exchanges_per_update + 1 if mixes_every_batch else 0,
                is_last=is_last,
            )
            keeps_optimizer_state = step.remember or mixes_every_batch or not is_last
            # Despite its name, the field `wave` also holds the index of an exchange in its round.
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
        """Return the mean of the value that early stopping monitors, or NaN if it is undefined."""
        # `by_owner` splits the client IDs `ids` into one array per worker.
        answers = [
            self.pool.call(index, "_validate", round, owned)
            for index, owned in enumerate(self.by_owner(ids))
        ]
        # Each worker returns a row of values and a row of weights.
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
