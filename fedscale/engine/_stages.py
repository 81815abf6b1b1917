"""The stages of a round, and the workers among which they are split.

The orchestrator is the process that directs a run. For each round, it calls `select`, `broadcast`,
`train`, `aggregate` and `finish`. These stages start calls on the workers, the processes that
simulate the M clients, and pass references to the results on to the next stage.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import Any, Generic, TypeVar

import numpy as np

from fedscale.config import RunConfig
from fedscale.engine import scheduling
from fedscale.engine.pools import Method, Pool
from fedscale.steps.step import Step

Future = Any
"""The result of `Pool.call`: a Ray object reference or, with an in-process worker, the value."""
Updates = TypeVar("Updates")
"""What local training passes to aggregation: references to results that stay on the workers."""


@dataclass
class Workers:
    """A run's workers, as the orchestrator sees them.

    Attributes:
        samples: (M,), the number of training samples of every client.
        chunk: the number of clients that a worker processes at a time.
        dense: whether custom components need all clients at once.
        versions: the older global models from which asynchronous clients are still training.
        has_live_nodes: whether gossip nodes stay alive between exchanges; None until it is known.
    """

    run: RunConfig
    pool: Pool
    samples: np.ndarray
    chunk: int
    dense: bool
    versions: dict[int, Future] = field(default_factory=dict, init=False)
    has_live_nodes: bool | None = field(default=None, init=False)

    def __post_init__(self) -> None:
        self.layout = self.run.blocks()
        """For each worker, the range of the IDs of the clients whose state it stores."""

    def call_all(self, method: Method, *args: Any) -> list[Future]:
        """Start a method on every worker, and return references to the results."""
        return [self.pool.call(index, method, *args) for index in range(len(self.layout))]

    def by_owner(self, ids: np.ndarray) -> list[np.ndarray]:
        """Split sorted client IDs into one array per worker, by where their state is stored."""
        return scheduling.by_owner(ids, self.layout)

    def fetch(self, method: Method, ids: np.ndarray, recipient: int) -> list[Future]:
        """Call `method` on the workers that store clients `ids`, and return result references.

        The worker `recipient` is skipped, because it already has its own clients' state.
        """
        return [
            self.pool.call(index, method, owned)
            for index, owned in enumerate(self.by_owner(ids))
            if index != recipient and len(owned)
        ]


@dataclass
class Stages(ABC, Generic[Updates]):
    """How one kind of protocol runs a round. Only an algorithm's `select` makes a stage wait.

    Attributes:
        step: the round's plan: the clients that train, and the aggregation weights.
        reports: collects references to the losses, bytes and durations of every worker call.
    """

    workers: Workers
    step: Step
    reports: list[Future]

    def select(self) -> list[np.ndarray]:
        """Return the round's clients, as one array for each worker that trains them."""
        return self.workers.by_owner(self.step.cohort.ids)

    def broadcast(self, cohort: list[np.ndarray]) -> list[Future]:
        """Return what each worker's clients need besides the models that it already has."""
        return [None] * len(cohort)

    @abstractmethod
    def train(self, cohort: list[np.ndarray], messages: list[Future]) -> Updates:
        """Train the clients, and pass their updates through the run's transforms."""

    @abstractmethod
    def aggregate(self, updates: Updates) -> list[Future]:
        """Combine the updates; return the arguments with which every worker ends the round."""

    def finish(self, results: list[Future]) -> None:
        """Store the new shared model, and discard optimizer state that no later round needs."""
        step = self.step
        # The moments are the optimizer state. A step may ask to keep them for the next one
        # (`remember`), and a run for all rounds (`carry`). A step without training leaves them.
        keeps_moments = step.remember or self.workers.run.optimizer.carry
        drop_moments = step.train and not keeps_moments
        # `results` has the new shared model, and then any state of clients that another worker
        # has trained.
        self.reports += self.workers.call_all("finish_step", drop_moments, *results)
        # After the last of several exchanges of messages, discard the models kept between them.
        position = step._position
        if position.exchanges > 1 and position.exchange == position.exchanges:
            self.reports += self.workers.call_all("_end_exchanges")
