"""Estimate the duration of a run from a few of its training steps.

A miniature of the run is timed, and then enlarged in one dimension at a time: clients per round,
test samples and samples per client. Differences between the timings give the cost per sample
without the fixed costs, which would dominate so short a measurement.

A `Size` holds the three dimensions as `clients`, `tests` and `samples`. `miniature.measure(size)`
returns a `Timing` with the seconds of four phases: `setup`, `training`, `aggregation` and
`evaluation`. Two timings define a line, which is extrapolated to the size of the real run.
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
from fedscale.sweep._miniature import Miniature, Size, Timing

MEASURABLE_SECONDS = 1.0
"""A miniature is enlarged until that has added this much time."""
MAX_GROWTH = 12
"""The largest factor by which one enlargement multiplies a dimension."""
FIRST_TESTS = 32
"""The test samples of the first miniature."""
WARM_UP = Size(clients=1, samples=2, tests=2)
"""The size of an untimed run that imports libraries and builds the model."""
_MIN_SECONDS = 1e-6
"""A lower bound on durations that are divisors, because a measurement can be 0."""


@dataclass(frozen=True)
class _Line:
    """The dependence of the seconds on one dimension, as a straight line through two timings.

    The dimension has the value `start` in the timing `first`, and `end` in `last`. The two values
    are equal if the miniature could not be enlarged.
    """

    first: Timing
    last: Timing
    start: float
    end: float

    def increase(self, phase: str, target: float, is_proportional: bool = False) -> float:
        """Return how many seconds longer than in `first` a phase takes at the value `target`.

        `phase` names an attribute of `Timing`. If `start` equals `end`, no slope was measured. The
        seconds are then assumed to be proportional to the dimension if `is_proportional`, and
        otherwise constant.
        """
        before: float = getattr(self.first, phase)
        after: float = getattr(self.last, phase)
        if self.end == self.start:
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

    Attributes:
        by_clients: the line over the clients per round.
        by_tests: the line over the test samples, measured with hardly any training samples.
        by_samples: the line over the training samples per client, which starts at one mini-batch
            or less.
        by_fine_tuning: the line over the training samples that starts where `by_tests` does. It
            shows how much longer an evaluation takes if it first fine-tunes the clients' models.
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
    # `full` is the size of the real run, and `sizes` has the number of samples of each real client.
    full = miniature.full
    full_samples = _samples_per_round(miniature, miniature.sizes)

    # The miniature trains `measured_clients` in one process. The real run trains `full.clients` per
    # round, and divides them among its workers.
    training = lines.by_samples.extrapolate("training", full_samples, is_proportional=True)
    measured_clients = lines.by_samples.first.size.clients
    num_workers = len(run.blocks())  # Each worker has one block of clients.
    busy_workers = min(num_workers, full.clients)
    training *= full.clients / measured_clients / busy_workers
    aggregation = lines.by_clients.extrapolate("aggregation", full.clients)

    def evaluation(num_tests: int) -> float:
        scoring = lines.by_tests.extrapolate("evaluation", num_tests, is_proportional=True)
        fine_tuning = lines.by_fine_tuning.increase("evaluation", full_samples)
        # The real run evaluates `evaluation_factor` times as many models as the miniature.
        return (scoring + fine_tuning) * miniature.evaluation_factor

    # The last evaluation uses the whole test set, and `data.eval_size` may limit the earlier ones.
    earlier_evaluations = max(0, math.ceil(run.rounds / run.eval_every) - 1)
    earlier_tests = min(run.data.eval_size or full.tests, full.tests)
    # `training_rounds` is less than `run.rounds` if the protocol trains only in its first rounds.
    rounds_seconds = training_rounds(run) * training + run.rounds * aggregation
    rounds_seconds += earlier_evaluations * evaluation(earlier_tests)
    rounds_seconds += evaluation(full.tests)

    setup_seconds = lines.by_samples.extrapolate("setup", full_samples)
    setup_seconds += lines.by_tests.increase("setup", full.tests)
    return setup_seconds, rounds_seconds


def _measure_lines(miniature: Miniature, deadline: float) -> _Lines:
    """Enlarge the clients, the test samples and the training samples in turn, and time each."""
    # `base` is the timing with the enlarged number of clients, which all later timings keep.
    smallest = _measure_smallest(miniature, deadline)
    base = _enlarge_cohort(miniature, smallest, deadline)
    by_clients = _Line(smallest, base, start=smallest.size.clients, end=base.size.clients)

    # Some methods fine-tune each client's model before they evaluate it. To leave out that time,
    # the test set is enlarged with hardly any training samples. If the method fails with so few,
    # `base` is used instead.
    few_samples = base
    with suppress(ClientFailedError, DivergedError):
        few_samples = miniature.measure(
            replace(base.size, samples=min(WARM_UP.samples, miniature.full.samples))
        )
    # The test samples get half of the remaining time, and the training samples the other half.
    halfway = (time.perf_counter() + deadline) / 2
    more_tests = _enlarge(miniature, few_samples, "tests", halfway)
    by_tests = _Line(
        few_samples, more_tests, start=few_samples.size.tests, end=more_tests.size.tests
    )

    more_samples = _enlarge(miniature, base, "samples", deadline)
    by_samples = _line_by_samples(miniature, base, more_samples)
    by_fine_tuning = _line_by_samples(miniature, few_samples, more_samples)
    return _Lines(by_clients, by_tests, by_samples, by_fine_tuning)


def _line_by_samples(miniature: Miniature, first: Timing, last: Timing) -> _Line:
    """Return the line through two timings, over the samples that a client trains on per round."""
    start = _samples_per_round(miniature, np.array([first.size.samples]))
    end = _samples_per_round(miniature, np.array([last.size.samples]))
    return _Line(first, last, start, end)


def _measure_smallest(miniature: Miniature, deadline: float) -> Timing:
    """Time one mini-batch of as few clients as the run allows, or less if that would be slow."""
    full = miniature.full
    local = miniature.run.local  # These training settings are None if the clients do not train.
    samples = local.batch_size if local else FIRST_TESTS
    tests = FIRST_TESTS
    # The warm-up may be too small for a method, so its errors are ignored. A real error occurs
    # again in the measurements below.
    with suppress(Exception):
        warm_up = miniature.measure(replace(WARM_UP, tests=min(WARM_UP.tests, full.tests)))
        # The first miniature may take a quarter of the time, because larger ones must follow. That
        # limits the factor by which it may be larger than the warm-up.
        allowed_seconds = (deadline - time.perf_counter()) / 4
        warm_up_seconds = max(warm_up.training + warm_up.evaluation, _MIN_SECONDS)
        growth = max(2, int(allowed_seconds / warm_up_seconds))
        samples = min(samples, growth * WARM_UP.samples)
        tests = min(tests, growth * WARM_UP.tests)
    size = Size(clients=1, samples=min(samples, full.samples), tests=min(tests, full.tests))
    # A method may fail with too few clients or samples. The attempts are one client, then all the
    # clients of a real round unless that is the same, and finally the real size.
    for attempt in dict.fromkeys([size, replace(size, clients=full.clients)]):
        with suppress(ClientFailedError, DivergedError):
            return miniature.measure(attempt)
    return miniature.measure(full)


def _enlarge_cohort(miniature: Miniature, timing: Timing, deadline: float) -> Timing:
    """Add clients per round while training is short, and return the last timing.

    Small clients train faster in large groups, so timing a single one would overestimate the run.
    """
    while timing.size.clients < miniature.full.clients:
        target_seconds = MEASURABLE_SECONDS / 2  # The samples per client still have to grow.
        factor = min(MAX_GROWTH, int(target_seconds / max(timing.training, _MIN_SECONDS)))
        if factor < 2:
            break
        # `elapsed` is the duration of the whole last measurement, and the next one takes longer.
        if time.perf_counter() + timing.elapsed + MEASURABLE_SECONDS > deadline:
            break
        clients = min(factor * timing.size.clients, miniature.full.clients)
        timing = miniature.measure(replace(timing.size, clients=clients))
    return timing


def _enlarge(miniature: Miniature, first: Timing, dimension: str, deadline: float) -> Timing:
    """Enlarge one dimension until that has added measurable time, and return the last timing.

    `dimension` is "samples" or "tests". The result is `first` if no enlargement was possible.
    """

    def seconds(timing: Timing) -> float:
        """Return the seconds of the phases that depend on the dimension."""
        # An evaluation also depends on the training samples if it fine-tunes the models.
        if dimension == "samples":
            return timing.evaluation + timing.training
        return timing.evaluation

    last = first
    limit = getattr(miniature.full, dimension)
    # `growing_seconds` estimates how much of `seconds(last)` is proportional to the dimension, so
    # an enlargement by `factor` adds (factor - 1) times as much. With a single timing, the fixed
    # cost is unknown, and all of the time is assumed to grow.
    growing_seconds = seconds(first)
    target_seconds = 1.5 * MEASURABLE_SECONDS  # The margin usually saves another enlargement.
    while (value := getattr(last.size, dimension)) < limit:
        wanted_factor = math.ceil(target_seconds / max(growing_seconds, _MIN_SECONDS))
        factor = min(max(2, wanted_factor), MAX_GROWTH)
        expected_end = time.perf_counter() + last.elapsed + (factor - 1) * growing_seconds
        if expected_end > deadline:
            break
        larger_size = replace(last.size, **{dimension: min(factor * value, limit)})
        last = miniature.measure(larger_size)
        growing_seconds = seconds(last) - seconds(first)  # The fixed cost cancels out.
        if growing_seconds >= MEASURABLE_SECONDS:
            break
    return last


def _samples_per_round(miniature: Miniature, sizes: np.ndarray) -> float:
    """Return the mean number of samples that clients of these sizes train on in one round."""
    local = miniature.run.local
    if local is None:
        return float(sizes.mean())
    # If the clients mix their models after every mini-batch, all of them train on the same number
    # of batches, which depends on the largest client. Otherwise, `mini_batches` returns 0.
    if batches := miniature.mini_batches(int(sizes.max())):
        return batches * local.batch_size
    # A client makes `local.epochs` passes over its samples, unless `local.steps` stops it earlier.
    limit = local.steps * local.batch_size if local.steps else math.inf
    return float(np.minimum(local.epochs * sizes, limit).mean())
