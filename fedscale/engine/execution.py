"""The round: select, broadcast, train, aggregate and store, as calls on the workers.

The orchestrator passes Ray references between the stages, and never holds the clients' state.

A `Step` is the plan of a round. A round has one or more exchanges, each of which is a pass through
the stages. An asynchronous round instead has waves, which are batches of client updates. Live nodes
are an algorithm's gossip clients that stay on the device between exchanges. `Workers` provides
`run`, `pool` and `call_all`, which starts a method on every worker.

`StepExecutor.submit` starts a round: `_exchanges` divides it, `_stages` chooses the protocol's
implementation, and `_run_round` calls it. `collect` later turns the reports into a row of results.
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
        exchanges: the step of each exchange as it was run, and its part of `reports`.
    """

    step: Step
    reports: list[Future] = field(default_factory=list)
    diagnostics: Future = None
    client_stats: list[Future] = field(default_factory=list)
    exchanges: list[tuple[Step, slice]] = field(default_factory=list)


@dataclass
class StepExecutor(Workers):
    """Submits each round to the workers, and collects the results.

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
            # A survey measures per-client statistics for the diagnostics.
            if self.observer.surveys(step):
                pending.client_stats = self.call_all("collect_client_stats")
        try:
            self._submit_exchanges(pending)
        except BaseException:
            if self.has_live_nodes:  # An in-process worker must restore what its hooks changed.
                self.has_live_nodes = None  # None makes the next round prepare new nodes.
                self.call_all("discard_nodes")
            raise
        if self.observer is not None:
            snapshots = before + self.call_all("snapshot")
            pending.diagnostics = self.pool.call(0, "watch", self.observer.watch, step, *snapshots)
        return pending

    def _enter_round(self, round: int) -> None:
        """Give the workers the training data of `round`, if an attack has begun or ended."""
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
            for stages in self._stages(exchange, pending.reports):
                _run_round(stages)
            # A synchronous exchange has one pass through the loop above, in which an algorithm's
            # `select` may have changed `stages.step`.
            executed = pending.step if pending.step.waves else stages.step
            pending.exchanges.append((executed, slice(first_report, len(pending.reports))))

    @cached_property
    def _batches(self) -> int:
        """The number of mini-batches per round if clients mix after each one; otherwise 0."""
        return self.run.regime._batches_per_round(self.run, int(self.samples.max(initial=0)))

    def _exchanges(self, step: Step) -> Iterator[Step]:
        """Yield the step of each exchange of a round.

        An algorithm may need several exchanges per update, and these are repeated for every
        mini-batch if clients mix after each one. Two exchanges and three mini-batches give six.
        """
        # A step with `remember` keeps the optimizer state (the moments) for the next step.
        exchanges_per_update = exchanges(self.run.algorithm)
        mixes_every_batch = self._batches > 0
        is_divided = step.train and (exchanges_per_update != 1 or mixes_every_batch)
        if not is_divided:
            yield step.replace(remember=True) if mixes_every_batch else step
            return
        total = exchanges_per_update * max(1, self._batches)
        for index in range(total):
            is_last = index == total - 1
            position = Position(
                exchange=index % exchanges_per_update + 1,
                exchanges=exchanges_per_update,
                batch=index // exchanges_per_update + 1 if mixes_every_batch else 0,
                is_last=is_last,
            )
            keeps_moments = step.remember or mixes_every_batch or not is_last
            # The field `wave` numbers the parts of any divided round, not only asynchronous ones.
            yield step.replace(wave=index, remember=keeps_moments, _position=position)

    def _stages(self, step: Step, reports: list[Future]) -> Iterator[Stages[Any]]:
        """Yield the stages of a synchronous round, or those of each wave of an asynchronous one."""
        if not step.waves:
            if ServerStages.suits(self, step):
                yield ServerStages(self, step, reports)
            elif LiveGossipStages.suits(self, step):
                yield LiveGossipStages(self, step, reports)
            else:
                yield GossipStages(self, step, reports)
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
        row = rows.step_row(
            last_step, reports, always_rho=self.observer is not None, exchanges=exchanges
        )
        for report in reports:
            self.effort.add(report.effort)
        # These columns are None without local steps, as under the neural tangent kernel (NTK) rule.
        if not self.run.trains or self.run.merge.key == "ntk":
            row |= dict.fromkeys(("gradient_steps", "gradient_samples", "trained_weights"))
        if self.observer is not None:
            # The column "rho" is the mixing factor ρ of the round's weights.
            watched = self.pool.get(pending.diagnostics)
            row |= self.observer.columns(pending.step, watched, row["rho"], client_stats)
        return row

    def collect_client_stats(self, submitted: list[Future] | None = None) -> dict[str, np.ndarray]:
        """Collect the per-client measurements, such as losses, that are needed to plan a round.

        The communication protocol's `collect_client_stats` method defines the measurements. Pass
        `submitted` to wait for worker calls that were already started.
        """
        answers = submitted or self.call_all("collect_client_stats")
        chunks = [chunk for answer in answers for chunk in self.pool.get(answer)]
        return {key: np.concatenate([chunk[key] for chunk in chunks]) for key in chunks[0]}

    def _validate(self, round: int, ids: np.ndarray) -> float:
        """Return the mean of the value that early stopping monitors, or NaN if it is undefined."""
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
        # Each call has two results, so that the summaries can go directly to worker 0.
        results = [
            self.pool.call(index, "evaluate", round, owned, returns=2)
            for index, owned in enumerate(self.by_owner(ids))
        ]
        reports, summaries = zip(*results, strict=True)
        population = self.pool.call(0, "summarize", round, ids, *summaries)
        return [self.pool.get(report) for report in reports], self.pool.get(population)
