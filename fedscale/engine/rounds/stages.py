"""The stages of a round, and the workers among which they are split.

The workers are the processes that simulate the clients, and the orchestrator is the process that
directs them. For each round, the orchestrator calls the five methods of `Stages` in the order
`select`, `broadcast`, `train`, `aggregate` and `finish`. Each of these stages starts calls on the
`Workers`, and passes references to their results on to the next stage.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from fedscale.config import RunConfig
from fedscale.core.steps.step import Step
from fedscale.engine import scheduling
from fedscale.engine.client_actors import Method, Pool

Future = Any
"""The result of `Pool.call`: a Ray object reference or, with an in-process worker, the value."""


@dataclass
class Workers:
    """A run's workers, as the orchestrator sees them.

    Attributes:
        pool: starts calls on the workers, which it identifies by their index.
        samples: the number of training samples of every client.
        epoch_lengths: the number of samples that every client draws per epoch.
        chunk: the number of clients that a worker processes at a time.
        dense: whether a custom component needs all of a worker's clients at once, not in chunks.
        versions: the older global models from which asynchronous clients are still training, by
            version number. Only `AsyncServerStages` fills this dictionary.
        has_live_nodes: whether gossip clients keep their tensors on the device between the message
            exchanges of a round. It is None until `LiveGossipStages` has decided this.
    """

    run: RunConfig
    pool: Pool
    samples: np.ndarray
    epoch_lengths: np.ndarray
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
        """Collect the data of the clients `ids` for the worker with the index `recipient`.

        Every other worker that stores some of these clients calls `method` with their IDs, and the
        references to the results are returned. The recipient already has its own clients' state.
        """
        return [
            self.pool.call(index, method, owned)
            for index, owned in enumerate(self.by_owner(ids))
            if index != recipient and len(owned)
        ]


@dataclass
class Stages[Updates](ABC):
    """How one kind of protocol, such as server-based training or gossip, runs a round.

    The stages start their calls without waiting for the results. The exception is an algorithm that
    chooses its own clients or neighbours, for whose choice `select` has to wait.

    The stages run once per step. A step is normally a whole round, but a round in which the clients
    exchange messages several times has one step per exchange.

    Attributes:
        step: the plan of the step: the clients that train, and the aggregation weights.
        reports: collects references to the losses, bytes and durations of every worker call.
    """

    workers: Workers
    step: Step
    reports: list[Future]

    def select(self) -> list[np.ndarray]:
        """Return the round's clients, as one array for each worker that trains them."""
        return self.workers.by_owner(self.step.cohort.ids)

    def broadcast(self, cohort: list[np.ndarray]) -> list[Future]:
        """Return one message per worker, with what its clients need in order to train.

        By default, every message is None, because the workers already have their clients' models.
        """
        return [None] * len(cohort)

    @abstractmethod
    def train(self, cohort: list[np.ndarray], messages: list[Future]) -> Updates:
        """Train the clients, and apply any privacy, compression or attack to their updates."""

    @abstractmethod
    def aggregate(self, updates: Updates) -> list[Future]:
        """Combine the updates, and return the `results` that `finish` gives to every worker."""

    def finish(self, results: list[Future]) -> None:
        """Make every worker store the results, and discard what no later step needs.

        The first of the `results` is the new shared model. The others, if any, hold the new state
        of clients that were trained on another worker than the one that stores them.
        """
        step = self.step
        # The clients' optimizer state is discarded after training, unless the protocol continues it
        # in the next step (`remember`) or the user keeps it for the whole run (`carry`).
        optimizer = self.workers.run.optimizer  # It is None if the method never trains.
        drops_optimizer_state = step.train and not (step.remember or optimizer.carry)
        # The string is the name of a method of `ClientWorker`.
        self.reports += self.workers.call_all("finish_step", drops_optimizer_state, *results)

        # Clients keep their models between the exchanges of a round, and `_end_exchanges` discards
        # those copies. This step is exchange number `exchange` of `exchanges`, counted from 1.
        position = step._position
        is_last_of_several = position.exchanges > 1 and position.exchange == position.exchanges
        if is_last_of_several:
            self.reports += self.workers.call_all("_end_exchanges")
