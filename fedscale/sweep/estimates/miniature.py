"""Time the rounds of a run with few clients, few samples per client and a small test set.

The timings of such a miniature are extrapolated to estimate a sweep's duration. `Miniature.measure`
times one `Size`, by running the real training code on resized data.

A miniature gives clients fewer samples instead of lowering `local.steps`, because a custom training
loop may ignore that setting.
"""

from __future__ import annotations

import math
import time
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Any, NamedTuple

import numpy as np

from fedscale.cluster import sessions
from fedscale.config import ConfigError, RunConfig
from fedscale.core.lazy import with_float32_default
from fedscale.data.catalogue import Dataset
from fedscale.data.partition.client_splits import ClientPartition
from fedscale.data.partition.partitioning import Partition, count_labels
from fedscale.data.sampling import epoch_lengths
from fedscale.engine import client_actors, problems
from fedscale.engine.orchestrator import RoundOrchestrator
from fedscale.regimes.base import cohort_size
from fedscale.regimes.server import Server

REPEAT_SECONDS = 0.3
"""Short rounds are repeated for this long, because a single one is too noisy."""
EVALUATED_CLIENTS = 4
"""The number of clients that are evaluated if each of them needs its own pass over the test set."""


@dataclass(frozen=True)
class Size:
    """The three dimensions in which a miniature is smaller than the real run."""

    clients_per_round: int
    samples_per_client: int
    test_samples: int


@dataclass(frozen=True)
class Timing:
    """The seconds that the parts of a run of some size take.

    Attributes:
        setup: Everything before the first round.
        training: The part of a round that grows with the clients' samples.
        aggregation: The rest of a round.
        evaluation: One evaluation.
        elapsed: The total time that it took to measure these values.
    """

    size: Size
    setup: float
    training: float = 0.0
    aggregation: float = 0.0
    evaluation: float = 0.0
    elapsed: float = 0.0


class _RoundSeconds(NamedTuple):
    training: float
    aggregation: float
    evaluation: float


def _with_equal_clients(partition: Partition, samples_per_client: int) -> Partition:
    """Return a partition that gives every client equally many of the samples in `partition`."""
    num_clients = len(partition)
    shuffled = np.random.default_rng(0).permutation(partition.indices)
    indices = np.resize(shuffled, num_clients * samples_per_client)  # Samples may repeat.
    return Partition.from_sizes(indices, np.full(num_clients, samples_per_client))


class _Resized(RoundOrchestrator):
    """Executes a run round by round, with equally many training samples for every client.

    A round then takes the same time whichever clients train in it. `test_fraction` is the factor
    by which the test set has shrunk.
    """

    def __init__(
        self,
        run: RunConfig,
        problem: problems.Problem,
        pool: client_actors.Pool,
        samples_per_client: int,
        test_fraction: float,
    ) -> None:
        self.samples_per_client = samples_per_client
        self.test_fraction = test_fraction
        super().__init__(run, problem, problem.dataset, pool)  # This calls `_partition`.

    def _partition(self, dataset: Dataset) -> None:
        """Partition the data as the real run does, and then give all clients the same size."""
        super()._partition(dataset)
        run = self.config
        partition = self.parts
        if isinstance(partition, ClientPartition):  # The clients also hold samples for evaluation.
            training = _with_equal_clients(partition.training, self.samples_per_client)
            held_out = self._shrunk(partition.held_out)
            validation = self._shrunk(partition.validation)
            self.parts = ClientPartition(training, held_out, validation, run.data, run.seed)
        else:
            self.parts = _with_equal_clients(partition, self.samples_per_client)
        # The base class has counted the samples and labels of the original partition, so the counts
        # are replaced. `shares` is the copy of them that the workers receive.
        label_counts = count_labels(dataset.train.labels, self.parts, dataset.num_classes)
        self.client_stats = {"samples": self.parts.sizes.copy(), "labels": label_counts}
        self.shares = dict(self.client_stats)

    def _shrunk(self, held_out: Partition) -> Partition:
        """Shrink the clients' evaluation samples by the same factor as the test set."""
        mean_size = len(held_out.indices) / max(1, len(held_out))
        return _with_equal_clients(held_out, math.ceil(self.test_fraction * mean_size))


def _num_evaluated_clients(run: RunConfig, real_count: int) -> int:
    """Return how many clients a miniature evaluates, if the real run evaluates `real_count`."""
    # An algorithm may build a separate model for each client, which needs its own test pass.
    if run.algorithm is not None and run.algorithm._evaluates_separately:
        return min(real_count, EVALUATED_CLIENTS)
    # The clients' own test sets shrink along with the global one, so all clients are cheap.
    if run.data.client_splits.local_test:
        return real_count
    # If the communication protocol has no global model, each client's model needs its own pass.
    if not run.regime._shares_one_model():
        return min(real_count, EVALUATED_CLIENTS)
    # In the first rounds, most personal models are untrained and equal, and equal models are
    # evaluated only once. Timing several clients would thus underestimate the time per client.
    if run.personalized:
        return min(real_count, 1)
    return real_count  # One pass with the global model scores all clients.


class Miniature:
    """Runs the first rounds of one configuration at different sizes, in this process.

    Attributes:
        problem: The loaded dataset, with any pretrained weights.
        client_sizes: The number of samples per epoch of each client in the real run.
        real_size: The size of the real run, with the mean of `client_sizes`.
        evaluation_factor: The number of models that the real run evaluates, divided by the number
            that the miniature evaluates.
    """

    def __init__(self, run: RunConfig, problem: problems.Problem) -> None:
        self.problem = problem
        real_evaluated = len(problems.evaluated_clients(run))
        miniature_evaluated = _num_evaluated_clients(run, real_evaluated)
        # Both runs evaluate the average model in addition to the clients' models.
        self.evaluation_factor = (real_evaluated + 1) / (miniature_evaluated + 1)

        # The miniature runs in this process and evaluates after every round, on its whole test set.
        layout = {"workers": 0, "clients_per_worker": "auto", "cpus_per_worker": run.cpus}
        evaluation = {
            "eval_every": 1,
            "data.eval_size": 0,
            "data.eval_clients": miniature_evaluated,
        }
        # Given this list, `replace` skips the keys that do not apply to the run and adds them to
        # the list. Without it, such a key would be an error.
        inapplicable: list[str] = []
        self.run = run.replace(layout | evaluation, inapplicable)
        _, client_stats = problems.partition_data(self.run, problem.dataset)
        self.client_sizes = epoch_lengths(client_stats)
        self.real_size = Size(
            clients_per_round=cohort_size(run),
            samples_per_client=math.ceil(self.client_sizes.mean()),
            test_samples=len(problem.dataset.test),
        )
        num_gpus = sessions.preflight(self.run, "local")
        self.device = "cuda" if num_gpus else "cpu"
        self.learner: Any = None
        """The object that holds and trains the model. Each measurement reuses the last one's."""

    def batches_per_round(self, max_client_size: int) -> int:
        """Return the number of mini-batches per round under `regime.mix_after=batch`, or 0."""
        return self.run.regime._batches_per_round(self.run, max_client_size)

    @with_float32_default
    def measure(self, size: Size) -> Timing:
        """Time the set-up, a round and an evaluation at the given size.

        If the run cannot have fewer clients per round, the result's `size` has the real number.
        """
        run = self._with_clients_per_round(size.clients_per_round)
        dataset = self.problem.dataset
        last_test_row = self.real_size.test_samples - 1
        test_rows = np.linspace(0, last_test_row, size.test_samples).round().astype(np.int64)
        train = dataset.train
        if train._sampling is not None:  # `size` already has the length of an epoch.
            train = replace(train, _sampling=None)
        dataset = replace(dataset, train=train, test=dataset.test.at(test_rows))
        problem = replace(self.problem, dataset=dataset)

        started = time.perf_counter()
        # Each size needs a new worker, because a worker keeps its first test set.
        pool = client_actors.InlinePool(run.cpus, self.device)
        try:
            pool.workers[0].reuse_learner(run, self.learner)
            orchestrator = _Resized(
                run,
                problem,
                pool,
                samples_per_client=size.samples_per_client,
                test_fraction=size.test_samples / self.real_size.test_samples,
            )
            self.learner = pool.workers[0].learner
            setup = time.perf_counter() - started
            round_seconds = self._time_rounds(orchestrator)
        finally:
            pool.close()

        if len(round_seconds) > 1:
            round_seconds = round_seconds[1:]  # The first round includes one-time costs.
        elif not round_seconds:
            round_seconds = [_RoundSeconds(0, 0, 0)]
        training, aggregation, evaluation = np.mean(round_seconds, axis=0).tolist()
        return Timing(
            size=replace(size, clients_per_round=cohort_size(run)),
            setup=setup,
            training=training,
            aggregation=aggregation,
            evaluation=evaluation,
            elapsed=time.perf_counter() - started,
        )

    def _with_clients_per_round(self, clients_per_round: int) -> RunConfig:
        """Return the run with this many clients per round, if its protocol allows that."""
        has_plain_server = type(self.run.regime) is Server  # A subclass does not count.
        if has_plain_server and clients_per_round < self.real_size.clients_per_round:
            with suppress(ConfigError):  # Some methods need all clients, or a minimum number.
                return self.run.replace({"regime.clients_per_round": clients_per_round})
        return self.run

    def _time_rounds(self, orchestrator: RoundOrchestrator) -> list[_RoundSeconds]:
        """Return the seconds of training, aggregation and evaluation in each of a few rounds."""
        round_seconds: list[_RoundSeconds] = []
        end = time.perf_counter() + REPEAT_SECONDS
        while not orchestrator.done and (not round_seconds or time.perf_counter() < end):
            started = time.perf_counter()
            rounds_before = orchestrator.committed  # the number of rounds recorded so far
            # `advance` trains until the next evaluation, and returns that round's metrics.
            result = orchestrator.advance()
            evaluation = result["measure_seconds"] or 0.0
            total = max(0.0, time.perf_counter() - started - evaluation)
            # There is normally one new row. Protocols such as SSD-FL add several, because they are
            # evaluated only after a whole cycle of communication rounds.
            rows = orchestrator.tables["rounds"][rounds_before:]
            training = min(sum(row["train_seconds"] for row in rows), total)
            # Only whether the result is 0 matters here, so any client size will do.
            mixes_every_batch = bool(self.batches_per_round(max_client_size=1))
            if mixes_every_batch:
                training = total  # Mixing after every mini-batch also grows with the samples.
            round_seconds.append(_RoundSeconds(training, total - training, evaluation))
        return round_seconds
