"""Estimate the duration of a run from a few of its training steps.

A miniature is a scaled-down copy of the run. Its `Size` has three dimensions: `clients_per_round`,
`samples_per_client` and `test_samples`.

`_measure_lines` times a small miniature, and then enlarges one dimension at a time. The timings
before and after an enlargement define a straight line. Its slope is the cost per client or sample
without the fixed costs, which would dominate so short a measurement. `estimate` extrapolates these
lines to the size of the real run.
"""

from __future__ import annotations

import math
import time
from contextlib import suppress
from dataclasses import dataclass, replace

import numpy as np

from fedscale.config import RunConfig
from fedscale.engine.errors import ClientFailedError, DivergedError
from fedscale.engine.problems import Problem
from fedscale.local.base import training_rounds
from fedscale.sweep.estimates.miniature import Miniature, Size, Timing

MEASURABLE_SECONDS = 1.0
"""A miniature is enlarged until that has added this much time."""
MAX_GROWTH = 12
"""The largest factor by which one enlargement multiplies a dimension."""
FIRST_TESTS = 32
"""The test samples of the first miniature."""
_FIRST_SAMPLES_WITHOUT_TRAINING = FIRST_TESTS
"""The samples per client of the first miniature, if the run has no local training."""
WARM_UP = Size(clients_per_round=1, samples_per_client=2, test_samples=2)
"""The size of a first, tiny run that imports libraries and builds the model."""
_MIN_SECONDS = 1e-6
"""A lower bound on durations that are divisors, because a measurement can be 0."""


@dataclass(frozen=True)
class _Line:
    """The dependence of the seconds on one dimension, as a straight line through two timings.

    A `Timing` has the measured `size` and the seconds of four phases, in its attributes `setup`,
    `training`, `aggregation` and `evaluation`. The dimension has the value `start` in the timing
    `first`, and `end` in `last`. The two values are equal if the miniature could not be enlarged.
    """

    first: Timing
    last: Timing
    start: float
    end: float

    def increase(self, phase: str, target: float, is_proportional: bool = False) -> float:
        """Return how many seconds longer than in `first` a phase takes at the value `target`.

        For example, suppose that training takes 2 s with 10 samples and 3 s with 20. The slope is
        0.1 s per sample, so at the target of 100 samples, the increase is 0.1 · (100 − 10) = 9 s.

        Args:
            phase: the name of the phase, such as "training".
            target: the dimension's value in the real run.
            is_proportional: what to assume if no slope could be measured. If True, the seconds are
                proportional to the dimension. If False, they do not depend on it.
        """
        before: float = getattr(self.first, phase)
        after: float = getattr(self.last, phase)
        if self.end == self.start:  # Two timings at the same value give no slope.
            growth = target / self.end if is_proportional else 1
            return after * growth - before
        # Noise must not make the slope negative. Nor may it exceed that of a line through the
        # origin, because the fixed cost would then be negative.
        measured_slope = max(0.0, after - before) / (self.end - self.start)
        slope = min(measured_slope, after / self.end)
        return slope * (target - self.start)

    def extrapolate(self, phase: str, target: float, is_proportional: bool = False) -> float:
        """Return the total seconds of a phase at the value `target`."""
        before: float = getattr(self.first, phase)
        return before + self.increase(phase, target, is_proportional)


@dataclass(frozen=True)
class _Lines:
    """All measurements of one run.

    Some methods fine-tune each client's model on its training samples before they evaluate it. The
    time of an evaluation is therefore divided into two terms, each of which has its own line.

    Attributes:
        by_clients: gives the time of aggregation as a function of the clients per round.
        by_tests: gives the time of scoring the models as a function of the test samples. It is
            measured with hardly any training samples, so it includes hardly any fine-tuning.
        by_samples: gives the time of training as a function of the training samples per client.
        by_fine_tuning: gives the time that fine-tuning adds to an evaluation, as a function of the
            training samples per client. It starts at the same timing as `by_tests`.
    """

    by_clients: _Line
    by_tests: _Line
    by_samples: _Line
    by_fine_tuning: _Line


def estimate(run: RunConfig, problem: Problem, deadline: float) -> tuple[float, float]:
    """Return the estimated seconds of a run's set-up, and those of all its rounds.

    No enlargement is tried that would end after `deadline`, a value of `time.perf_counter`.
    """
    miniature = Miniature(run, problem)
    lines = _measure_lines(miniature, deadline)
    real_size = miniature.real_size
    real_samples_per_round = _samples_per_round(miniature, miniature.client_sizes)

    training_seconds = _training_seconds(
        run, lines.by_samples, real_size.clients_per_round, real_samples_per_round
    )
    aggregation_seconds = lines.by_clients.extrapolate("aggregation", real_size.clients_per_round)
    # `training_rounds` is less than `run.rounds` if the protocol trains only in its first rounds.
    rounds_seconds = training_rounds(run) * training_seconds + run.rounds * aggregation_seconds

    def evaluation_seconds(test_samples: int) -> float:
        """Return the seconds of one evaluation of the real run on this many test samples."""
        # `scoring` includes the evaluation's fixed cost, so fine-tuning adds only its increase.
        scoring = lines.by_tests.extrapolate("evaluation", test_samples, is_proportional=True)
        fine_tuning = lines.by_fine_tuning.increase("evaluation", real_samples_per_round)
        # The real run evaluates `evaluation_factor` times as many models as the miniature.
        return (scoring + fine_tuning) * miniature.evaluation_factor

    # The last evaluation uses the whole test set, and `data.eval_size` may limit the earlier ones.
    earlier_evaluations = max(0, math.ceil(run.rounds / run.eval_every) - 1)
    earlier_test_samples = min(run.data.eval_size or real_size.test_samples, real_size.test_samples)
    rounds_seconds += earlier_evaluations * evaluation_seconds(earlier_test_samples)
    rounds_seconds += evaluation_seconds(real_size.test_samples)

    # The set-up grows with both the training and the test samples. Its fixed cost is part of the
    # first term, so the test samples add only their increase.
    setup_seconds = lines.by_samples.extrapolate("setup", real_samples_per_round)
    setup_seconds += lines.by_tests.increase("setup", real_size.test_samples)
    return setup_seconds, rounds_seconds


def _training_seconds(
    run: RunConfig, by_samples: _Line, clients_per_round: int, samples_per_round: float
) -> float:
    """Return the training time of a real round, in which each client has `samples_per_round`."""
    # The line gives the time that one process needs for the miniature's `measured_clients`.
    seconds = by_samples.extrapolate("training", samples_per_round, is_proportional=True)
    measured_clients = by_samples.first.size.clients_per_round
    # The real run divides its clients among workers, which train in parallel.
    num_workers = len(run.blocks())  # Each worker has one block of clients.
    busy_workers = min(num_workers, clients_per_round)
    return seconds * (clients_per_round / measured_clients / busy_workers)


def _measure_lines(miniature: Miniature, deadline: float) -> _Lines:
    """Enlarge the clients, the test samples and the training samples in turn, and time each.

    For example, the five timings may have these sizes:

        timing          clients   samples   tests
        smallest              1        64      32
        more_clients          8        64      32
        few_samples           8         2      32
        more_tests            8         2     384
        more_samples          8       512      32
    """
    smallest = _measure_smallest(miniature, deadline)
    more_clients = _add_clients(miniature, smallest, deadline)
    by_clients = _Line(
        smallest,
        more_clients,
        start=smallest.size.clients_per_round,
        end=more_clients.size.clients_per_round,
    )

    few_samples = _measure_with_few_samples(miniature, more_clients)
    # The test samples get half of the remaining time, and the training samples the other half.
    halfway = (time.perf_counter() + deadline) / 2
    more_tests = _enlarge(miniature, few_samples, "test_samples", halfway)
    by_tests = _Line(
        few_samples,
        more_tests,
        start=few_samples.size.test_samples,
        end=more_tests.size.test_samples,
    )

    more_samples = _enlarge(miniature, more_clients, "samples_per_client", deadline)
    by_samples = _line_by_samples(miniature, more_clients, more_samples)
    by_fine_tuning = _line_by_samples(miniature, few_samples, more_samples)
    return _Lines(by_clients, by_tests, by_samples, by_fine_tuning)


def _measure_with_few_samples(miniature: Miniature, timing: Timing) -> Timing:
    """Repeat a timing with hardly any training samples, or return it if the method then fails."""
    samples = min(WARM_UP.samples_per_client, miniature.real_size.samples_per_client)
    try:
        return miniature.measure(replace(timing.size, samples_per_client=samples))
    except ClientFailedError, DivergedError:
        return timing


def _line_by_samples(miniature: Miniature, first: Timing, last: Timing) -> _Line:
    """Return the line through two timings, over the samples that a client trains on per round."""
    start = _samples_per_round(miniature, np.array([first.size.samples_per_client]))
    end = _samples_per_round(miniature, np.array([last.size.samples_per_client]))
    return _Line(first, last, start, end)


def _measure_smallest(miniature: Miniature, deadline: float) -> Timing:
    """Time the first miniature, with as few clients as the method allows."""
    real_size = miniature.real_size
    size = _first_size(miniature, deadline)
    # A method may fail with too few clients or samples. The attempts are one client, then all the
    # clients of a real round, and finally the real size.
    attempts = [size]
    if real_size.clients_per_round != size.clients_per_round:
        attempts.append(replace(size, clients_per_round=real_size.clients_per_round))
    for attempt in attempts:
        with suppress(ClientFailedError, DivergedError):
            return miniature.measure(attempt)
    return miniature.measure(real_size)


def _first_size(miniature: Miniature, deadline: float) -> Size:
    """Return the size of one client with one mini-batch, or less if a warm-up run is slow."""
    real_size = miniature.real_size
    local = miniature.run.local  # These training settings are None if the clients do not train.
    samples_per_client = local.batch_size if local else _FIRST_SAMPLES_WITHOUT_TRAINING
    test_samples = FIRST_TESTS
    # The warm-up may be too small for a method, so its errors are ignored. A real error occurs
    # again in the later measurements.
    with suppress(Exception):
        warm_up = miniature.measure(
            replace(WARM_UP, test_samples=min(WARM_UP.test_samples, real_size.test_samples))
        )
        # The first miniature may take a quarter of the time, because larger ones must follow. That
        # limits the factor by which it may be larger than the warm-up.
        allowed_seconds = (deadline - time.perf_counter()) / 4
        warm_up_seconds = max(warm_up.training + warm_up.evaluation, _MIN_SECONDS)
        growth = max(2, int(allowed_seconds / warm_up_seconds))
        samples_per_client = min(samples_per_client, growth * WARM_UP.samples_per_client)
        test_samples = min(test_samples, growth * WARM_UP.test_samples)
    return Size(
        clients_per_round=1,
        samples_per_client=min(samples_per_client, real_size.samples_per_client),
        test_samples=min(test_samples, real_size.test_samples),
    )


def _add_clients(miniature: Miniature, timing: Timing, deadline: float) -> Timing:
    """Add clients per round while training is short, and return the last timing.

    Small clients train faster in large groups, so timing a single one would overestimate the run.
    """
    while timing.size.clients_per_round < miniature.real_size.clients_per_round:
        target_seconds = MEASURABLE_SECONDS / 2  # The samples per client still have to grow.
        factor = min(MAX_GROWTH, int(target_seconds / max(timing.training, _MIN_SECONDS)))
        if factor < 2:
            break
        # `elapsed` is the duration of the whole last measurement, and the next one takes longer.
        if time.perf_counter() + timing.elapsed + MEASURABLE_SECONDS > deadline:
            break
        clients = min(factor * timing.size.clients_per_round, miniature.real_size.clients_per_round)
        timing = miniature.measure(replace(timing.size, clients_per_round=clients))
    return timing


def _enlarge(miniature: Miniature, first: Timing, dimension: str, deadline: float) -> Timing:
    """Enlarge one dimension until that has added measurable time, and return the last timing.

    `dimension` is "samples_per_client" or "test_samples". The result is `first` if no enlargement
    was possible.
    """

    def seconds(timing: Timing) -> float:
        """Return the seconds of the phases that depend on the dimension."""
        # An evaluation also depends on the training samples if it fine-tunes the models.
        if dimension == "samples_per_client":
            return timing.evaluation + timing.training
        return timing.evaluation

    def growing_seconds(timing: Timing) -> float:
        """Estimate how many of a timing's seconds are proportional to the dimension."""
        if timing is first:  # A single timing cannot reveal the fixed cost, so none is assumed.
            return seconds(first)
        return seconds(timing) - seconds(first)  # The fixed cost cancels out.

    last = first
    real_value = getattr(miniature.real_size, dimension)
    target_seconds = 1.5 * MEASURABLE_SECONDS  # The margin usually saves another enlargement.
    while (value := getattr(last.size, dimension)) < real_value:
        # Suppose that 0.3 s of the last timing are proportional to the dimension. The factor 5 then
        # turns them into the target of 1.5 s, and the measurement takes (5 − 1) · 0.3 s longer.
        wanted_factor = math.ceil(target_seconds / max(growing_seconds(last), _MIN_SECONDS))
        factor = min(max(2, wanted_factor), MAX_GROWTH)
        expected_end = time.perf_counter() + last.elapsed + (factor - 1) * growing_seconds(last)
        if expected_end > deadline:
            break
        larger_size = replace(last.size, **{dimension: min(factor * value, real_value)})
        last = miniature.measure(larger_size)
        if growing_seconds(last) >= MEASURABLE_SECONDS:
            break
    return last


def _samples_per_round(miniature: Miniature, client_sizes: np.ndarray) -> float:
    """Return the mean number of samples that clients of these sizes train on in one round."""
    local = miniature.run.local
    if local is None:
        return float(client_sizes.mean())
    # If the clients mix their models after every mini-batch, all of them train on the same number
    # of batches, which depends on the largest client. Otherwise, `batches_per_round` is 0.
    if batches := miniature.batches_per_round(int(client_sizes.max())):
        return batches * local.batch_size
    # A client makes `local.epochs` passes over its samples, unless `local.steps` stops it earlier.
    max_samples = local.steps * local.batch_size if local.steps else math.inf
    return float(np.minimum(local.epochs * client_sizes, max_samples).mean())
