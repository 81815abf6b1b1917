"""Execute a round by calling the workers, passing Ray references instead of client state."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import zip_longest
from typing import Any

import numpy as np

from fedscale.config import RunConfig
from fedscale.engine import rows, scheduling
from fedscale.engine.pools import Pool
from fedscale.engine.problems import precomputes_features
from fedscale.part import overrides_hook
from fedscale.steps.step import Step

MOVED_CHUNKS = 4
"""Load balancing moves at most this many chunks of clients per worker and round."""


@dataclass
class PendingStep:
    """References to the future results of a round that was submitted to the workers.

    Attributes:
        reports: the losses, bytes and durations of each call, in the order of submission.
        diagnostics, survey: the measurements for convergence diagnostics, if those are enabled.
    """

    step: Step
    reports: list[Any] = field(default_factory=list)
    diagnostics: Any = None
    survey: list[Any] = field(default_factory=list)


@dataclass
class StepExecutor:
    """Submits each round's training and aggregation calls to the workers and collects results.

    Attributes:
        samples: (M,), the number of training samples of every client.
        chunk: the number of clients that a worker processes at a time.
        dense: whether custom components need all clients at once.
        observer: computes the protocol's diagnostics, or None.
    """

    run: RunConfig
    pool: Pool
    samples: np.ndarray
    chunk: int
    dense: bool
    observer: Any = None

    def __post_init__(self) -> None:
        self.layout = self.run.blocks()

    def _call_all(self, method: str, *args: Any) -> list[Any]:
        return [self.pool.call(index, method, *args) for index in range(len(self.layout))]

    def submit(self, step: Step) -> PendingStep:
        """Submit one round's training and aggregation to the workers, without waiting for them."""
        pending, before = PendingStep(step), []
        if self.observer is not None:
            before = self._call_all("snapshot")
            pending.survey = self._call_all("survey") if self.observer.surveys(step) else []
        stages = self._submit_to_server if self._has_one_receiver(step) else self._submit_to_peers
        updates = stages(step, pending.reports)
        keep = step.remember or self.run.optimizer.carry if step.train else not step.describe
        pending.reports += self._call_all("finish_step", not keep, *updates)
        if self.observer is not None:
            after = self._call_all("snapshot")
            pending.diagnostics = self.pool.call(
                0, "watch", self.observer.watch, step, *before, *after
            )
        return pending

    def _serves(self, step: Step) -> bool:
        return self.run.serves and step.round == self.run.total_steps

    def _has_one_receiver(self, step: Step) -> bool:
        """Return whether all clients get the same aggregate, so it can be computed only once."""
        run, cohort = self.run, len(step.cohort.ids)
        if self.dense or step.mixing.row is None or step.order != "adapt" or self._serves(step):
            return False
        if not run.regime.server and (run.attack or run.compression):
            return False
        if (not cohort and not run.privacy) or (step.describe and cohort < run.data.clients):
            return False
        hooks = overrides_hook(run.merge, "merge") or (
            run.trains and overrides_hook(run.local, "receive")
        )
        return run.regime.server or not hooks

    def _submit_to_server(self, step: Step, reports: list[Any]) -> list[Any]:
        """Submit the sampled clients' local training, followed by one server aggregation.

        Return references to the new global model and to the state of clients that trained on
        another worker. `ClientWorker.finish_step` stores both.
        """
        movable = step.train and not precomputes_features(self.run)
        moves = MOVED_CHUNKS * self.chunk * len(self.layout) * movable
        shares = scheduling.balance(step.cohort.ids, self.samples, self.layout, moves)
        borrowed = [self._fetch("read", ids, index) for index, ids in enumerate(shares)]
        results = [
            self.pool.call(index, "train_cohort", step, ids, *borrowed[index], returns=3)
            for index, ids in enumerate(shares)
            if len(ids) or (index == 0 and not len(step.cohort.ids))
        ]
        uploads, returned, statistics = zip(*results, strict=True)
        shared, report = self.pool.call(0, "aggregate", step, *uploads, returns=2)
        reports += [*statistics, report]
        return [shared, *returned]

    def _submit_to_peers(self, step: Step, reports: list[Any]) -> list[Any]:
        """Submit local training, followed by a separate aggregation for every client.

        Each worker aggregates one group of clients at a time, so it need not hold all neighbours'
        models at once. Return the updates that `ClientWorker.finish_step` must store.
        """
        reports += self._call_all("train_all", step)
        served = {}
        if self._serves(step):
            served = self.pool.call(0, "serve", *self._call_all("snapshot"))
        size = population = self.run.data.clients
        if not self.dense:
            size = scheduling.receivers_at_once(step.mixing, range(population), self.chunk)
        for wave in zip_longest(*(scheduling.chunks(clients, size) for clients in self.layout)):
            calls = []
            for index, receivers in enumerate(wave):
                if receivers is not None:
                    needed = range(population) if self.dense else receivers
                    senders = step.mixing.neighbourhood(needed)
                    calls.append((index, receivers, senders, *self._fetch("send", senders, index)))
            reports += [self.pool.call(index, "mix", *arguments) for index, *arguments in calls]
        return [served]

    def _fetch(self, method: str, ids: np.ndarray, recipient: int) -> list[Any]:
        """Call `method` on the workers that store clients `ids`, and return result references.

        The worker `recipient` is skipped, because it already has its own clients' state.
        """
        return [
            self.pool.call(index, method, owned)
            for index, owned in enumerate(scheduling.by_owner(ids, self.layout))
            if index != recipient and len(owned)
        ]

    def collect(self, pending: PendingStep) -> dict[str, Any]:
        """Wait for a submitted round and return its training metrics as a `rounds` table row."""
        # Waiting in the order of submission raises the first error, not one that follows from it.
        facts = self.survey(pending.survey) if pending.survey else None
        reports = [report for report in map(self.pool.get, pending.reports) if report is not None]
        row = rows.step_row(pending.step, reports, always_rho=self.observer is not None)
        if self.observer is not None:
            watched = self.pool.get(pending.diagnostics)
            row |= self.observer.columns(pending.step, watched, row["rho"], facts)
        return row

    def survey(self, submitted: list[Any] | None = None) -> dict[str, np.ndarray]:
        """Collect the per-client measurements, such as losses, that are needed to plan a round.

        The communication protocol's `survey` method defines the measurements. Pass `submitted` to
        wait for worker calls that were already started.
        """
        answers = submitted or self._call_all("survey")
        chunks = [chunk for answer in answers for chunk in self.pool.get(answer)]
        return {key: np.concatenate([chunk[key] for chunk in chunks]) for key in chunks[0]}

    def evaluate(self, round: int, ids: np.ndarray) -> tuple[list[dict[str, Any]], dict[str, Any]]:
        """Evaluate clients `ids`; return each worker's per-client metrics and the overall ones."""
        results = [
            self.pool.call(index, "evaluate", round, owned, returns=2)
            for index, owned in enumerate(scheduling.by_owner(ids, self.layout))
        ]
        reports, summaries = zip(*results, strict=True)
        population = self.pool.call(0, "summarize", round, ids, *summaries)
        return [self.pool.get(report) for report in reports], self.pool.get(population)
