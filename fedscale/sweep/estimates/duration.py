"""Estimate a sweep's duration from saved runs, or by timing a few training steps.

`preview` gives the estimate of a dry run, and `expected` that of a sweep that is about to start.
Runs that differ only in their seed take about equally long, so one example run stands for all runs
of its configuration. The dicts in this module identify a configuration by its `_cost_key`. An
example's duration comes from the first of these sources that applies:

1. `_saved_durations` reads how long the sweep's completed runs took.
2. `_from_image_timings` uses constants that were measured for one pretrained model.
3. `_time_examples` trains for a few steps, which only a dry run does.

`_format_estimate` then turns the seconds per run into a message about the whole sweep. `computing`
adds the hours on other hardware, for which it needs neither data nor a timing.
"""

from __future__ import annotations

import math
import statistics
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from typing import TYPE_CHECKING, NamedTuple

from fedscale.cluster import sessions
from fedscale.cluster.unattended import no_breakpoints
from fedscale.config import RunConfig, preset
from fedscale.config.custom_methods import preset_source
from fedscale.core.containers.mappings import without
from fedscale.core.durations import format_range
from fedscale.store.history.preferred import RerunKey
from fedscale.sweep.estimates import computing, downloads
from fedscale.sweep.estimates.sample_counts import gradient_count, training_size
from fedscale.sweep.estimates.schedule import Schedule, Wave
from fedscale.sweep.estimates.time_limit import time_limit
from fedscale.sweep.output.counting import counted

if TYPE_CHECKING:
    from fedscale.engine.problems import Problem
    from fedscale.sweep.planning.plan import Plan

BUDGET = 8.0
"""The seconds of measuring after which a dry run starts no optional timing.

A timing is optional unless it is the first of its method or no timing has succeeded yet. With 0,
nothing is loaded or timed.
"""
FIRST_BUDGET = 40.0
"""The hard limit on all timings of a dry run together, in seconds."""
FROM_SAVED_RUNS = "from earlier runs"
FROM_TIMING = "from timing a few steps"
TRAIN_SECONDS = 0.045
"""CPU seconds per image of a training step at `--scale pretrained`."""
FORWARD_SECONDS = 0.025
"""CPU seconds per image of a forward pass at that scale."""
STARTUP_SECONDS = 20.0
"""Roughly the time that a sweep needs to start Ray and its workers."""
PARALLEL_SLOWDOWN = 1.6
"""Largest assumed slowdown of parallel runs, which compete for memory bandwidth and disk."""
_SAVED_RUNS_SLOWDOWN = 1.2
"""Largest assumed slowdown relative to saved runs, whose durations include that competition."""
_Timing = tuple[float, float]
"""The estimated seconds of a run's set-up, and of all its rounds."""


def preview(
    plan: Plan,
    max_parallel: float = math.inf,
    load: Callable[[RunConfig], Problem] | None = None,
    searches: Sequence[Sequence[Wave]] = (),
) -> list[str]:
    """Return dry-run messages: completed runs, pending downloads and, last, the duration.

    Args:
        plan: the sweep's runs. Its `request` holds the command's options.
        max_parallel: a limit on the number of runs at a time.
        load: returns a run's data and pretrained weights. A caller that has already loaded them
            passes this function, so that they are not loaded again.
        searches: the validation runs of `--tune` that precede the plan's runs.
    """
    schedule = Schedule(max_parallel, searches)
    pending = pending_runs(plan)
    validation_waves = [wave for waves in searches for wave in waves]
    if plan.request.tune:
        num_validation_runs = sum(wave.size for wave in validation_waves)
        status = f"{num_validation_runs} validation runs and {len(pending)} test runs remain"
    else:
        num_complete = plan.count - len(pending) - plan._num_remaining_trial_runs
        status = f"{num_complete} of the runs are already complete"
    # `downloads.pending` returns a message for each dataset or model that the given runs still have
    # to download. No training step can be timed without these files.
    download_lines = downloads.pending(pending or plan.every)
    if not (pending or plan._num_remaining_trial_runs):
        return [status, *download_lines, "nothing is left to run"]
    if download_lines:
        estimate = _from_image_timings(plan, pending, schedule)
        failure = "timing needs the data and weights; use --download instead of --dry-run first"
    else:
        estimate, failure = _estimate_for_dry_run(plan, pending, schedule, load)
    work = computing.remaining_work(plan, pending, validation_waves)
    estimate = estimate or [f"this machine's duration could not be estimated: {failure}"]
    text = "\n".join([*estimate, *computing.describe(work, only_if_long=False)])
    return [status, *download_lines, text]


def pending_runs(plan: Plan) -> list[RunConfig]:
    """Return those of a dry run's planned runs that have no stored result to reuse."""
    runs = plan._grid_runs
    # With --tune, the caller has already left out the completed runs.
    return runs if plan.request.tune else plan._without_stored(runs)


def expected(plan: Plan, max_parallel: float = math.inf) -> list[str]:
    """Return a list with one message that estimates how long the sweep will take.

    The estimate comes from saved runs or the timings per image. Without either, return [].
    """
    pending = plan._grid_runs
    schedule = Schedule(max_parallel)
    runs = _runs_to_estimate(plan, pending)
    run_seconds = {}
    # --until adds seeds until the results are precise enough, so the number of runs is unknown.
    if runs and plan.request.until is None:
        run_seconds = _saved_durations(plan)
    if run_seconds and all(key in run_seconds for key in _cost_keys(runs)):
        return [_format_estimate(plan, pending, run_seconds, FROM_SAVED_RUNS, schedule)]
    return _from_image_timings(plan, pending, schedule)


def _estimate_for_dry_run(
    plan: Plan,
    pending: Sequence[RunConfig],
    schedule: Schedule,
    load: Callable[[RunConfig], Problem] | None,
) -> tuple[list[str], str]:
    """Return a line with the measured duration, or no line and the reason why there is none."""
    examples = _examples(plan, [*schedule.examples, *pending])
    saved_seconds = {
        key: seconds for key, seconds in _saved_durations(plan).items() if key in examples
    }
    unsaved_examples = {key: run for key, run in examples.items() if key not in saved_seconds}
    if not unsaved_examples:
        return [_format_estimate(plan, pending, saved_seconds, FROM_SAVED_RUNS, schedule)], ""
    if estimate := _from_image_timings(plan, pending, schedule):
        return estimate, ""

    failure = "a cluster cannot be timed; add --address local to time this machine"
    # `plan.address` is that of a Ray cluster, or "local". Only this machine's speed can be timed.
    if plan.address == "local" and BUDGET:
        from fedscale.engine.problems import load_problem

        timed = _time_examples(unsaved_examples, load or load_problem)
        if timed.seconds:
            run_seconds = saved_seconds | timed.seconds
            return [_format_estimate(plan, pending, run_seconds, timed.source, schedule)], ""
        failure = timed.failure

    if saved_seconds:
        source = "from earlier runs of other settings"
        return [_format_estimate(plan, pending, saved_seconds, source, schedule)], ""
    return [], failure


def _examples(plan: Plan, pending: Sequence[RunConfig]) -> dict[str, RunConfig]:
    """Return one example run for each configuration that has yet to run, by its `_cost_key`."""
    runs = _runs_to_estimate(plan, pending)
    return dict(zip(_cost_keys(runs), runs, strict=True))


def _runs_to_estimate(plan: Plan, pending: Sequence[RunConfig]) -> list[RunConfig]:
    """Return the `pending` runs and, for a search, the runs that stand in for its trials."""
    runs = list(pending)
    # `plan.space` is the search space of a hyperparameter search, and None for a plain grid. The
    # trials are not known in advance, but `plan.every` includes a few runs from that space.
    if plan.space:
        runs += plan.every
    return runs


def _cost_key(config: RunConfig) -> str:
    """Return a key that is equal for the runs of one configuration, which differ only in seed."""
    # `settings` is the configuration's JSON without the seed and the hashes of custom code.
    return RerunKey.of(config.json_text()).settings


def _cost_keys(runs: Sequence[RunConfig]) -> Iterator[str]:
    """Yield each run's `_cost_key`, which is computed once for consecutive runs of one point."""
    previous_fields = None
    key = ""
    for run in counted(runs, "estimating time"):
        fields = without(run._used_fields(), "seed")
        if fields != previous_fields:
            key = _cost_key(run)
        previous_fields = fields
        yield key


def _saved_durations(plan: Plan) -> dict[str, float]:
    """Return the mean duration in seconds of a sweep's completed runs, by `_cost_key`."""
    runs = plan.recorded()  # one row per saved run, with its configuration as JSON
    runs = runs[runs["status"] == "completed"]
    durations: dict[str, list[float]] = {}
    for config, seconds in zip(counted(runs["config"], "reading"), runs["seconds"], strict=True):
        if not math.isnan(seconds):
            cost_key = RerunKey.of(config).settings
            durations.setdefault(cost_key, []).append(float(seconds))
    return {key: sum(measured) / len(measured) for key, measured in durations.items()}


def _from_image_timings(plan: Plan, pending: Sequence[RunConfig], schedule: Schedule) -> list[str]:
    """Estimate the duration of a sweep that uses the `--scale pretrained` preset.

    The estimate uses `TRAIN_SECONDS` and `FORWARD_SECONDS`, so nothing is trained. Return [] if
    these do not apply to all runs, or if `--until` leaves the number of runs open.
    """
    # This quick test avoids computing the examples for most sweeps.
    if any(run.scale != "pretrained" for run in pending):
        return []
    examples = _examples(plan, [*schedule.examples, *pending])
    run_seconds = {}
    for key, run in examples.items():
        if not _has_image_timings(run):
            return []
        prompts_per_client = run.prompts.held  # Soft prompts are trained through the backbone.
        if prompts_per_client:
            run_seconds[key] = TRAIN_SECONDS * gradient_count(run)
        else:  # Without prompts, each image passes through the frozen backbone only once.
            run_seconds[key] = FORWARD_SECONDS * training_size(run)
    if not run_seconds or plan.request.until is not None:
        return []
    source = "as measured on an AMD EPYC"
    return [_format_estimate(plan, pending, run_seconds, source, schedule)]


def _has_image_timings(run: RunConfig) -> bool:
    """Return whether a run has the model for which the timings per image were measured."""
    if run.scale != "pretrained" or not run.prompts:
        return False
    default_run = preset(preset_source(run), run.scale)  # the run's method without any overrides
    return bool(run.backbone == default_run.backbone)


class _Timed(NamedTuple):
    """The result of timing example runs."""

    seconds: dict[str, float]
    """The duration of each example by its key; empty if no run could be timed."""
    source: str = ""
    """Where the durations are from, such as "from timing a few steps", for the message."""
    failure: str = ""
    """Why no run could be timed."""


def _time_examples(examples: dict[str, RunConfig], load: Callable[[RunConfig], Problem]) -> _Timed:
    """Estimate the duration of each run in `examples` by timing a few of its steps.

    Timing stops when the time allowed for a dry run is used up. The durations of the remaining runs
    are extrapolated from their numbers of gradients.
    """
    from fedscale.engine import client_actors

    # This imports PyTorch now, so that no time limit can interrupt that.
    client_actors.import_worker()
    # Methods differ more in their cost than the settings of one method do, so the first example
    # of each method is timed before the others.
    first_keys = _first_key_of_each_method(examples)
    other_keys = [key for key in examples if key not in first_keys]

    timings: dict[str, _Timing] = {}
    timings_by_work: dict[str, _Timing] = {}
    latest_failure = ""
    spent_seconds = 0.0
    for key in [*first_keys, *other_keys]:
        work = _work_key(examples[key])
        if work in timings_by_work:
            timings[key] = timings_by_work[work]
            continue
        # A timing is needed if it is the first of its method, or if none has succeeded yet. It may
        # start during the first half of the hard limit, that is, within 20 seconds. Any other
        # timing is optional, and may start only within the 8 seconds of `BUDGET`.
        is_needed = key in first_keys or not timings
        latest_start = FIRST_BUDGET / 2 if is_needed else BUDGET
        if spent_seconds > latest_start:
            break
        started = None  # It stays None if loading the data fails.
        try:
            # A dry run must neither download anything nor stop at a breakpoint in custom code.
            with downloads.hub_offline(), no_breakpoints():
                problem = load(examples[key])
                started = time.perf_counter()
                timings[key] = _time_run(examples[key], problem, FIRST_BUDGET - spent_seconds)
                timings_by_work[work] = timings[key]
        except TimeoutError:
            latest_failure = f"a few training steps take longer than {FIRST_BUDGET:g} seconds"
        except Exception as error:  # One line suffices, since the real sweep reports it in full.
            latest_failure = " ".join(str(error).split())
        if started:  # Loading the data does not count.
            spent_seconds += time.perf_counter() - started
    if not timings:
        return _Timed({}, failure=latest_failure)

    timed_methods = dict.fromkeys(examples[key].method for key in timings)
    source = FROM_TIMING
    if len(timed_methods) < len(first_keys):
        source += f" of only {', '.join(timed_methods)}"
    return _Timed(_extrapolate(examples, timings), source)


def _work_key(run: RunConfig) -> str:
    """Return a key that is equal for runs that differ only in their seeds and learning rates."""
    settings = without(run.flat(), "seed")
    return repr({key: value for key, value in settings.items() if not key.endswith(".lr")})


def _first_key_of_each_method(examples: dict[str, RunConfig]) -> list[str]:
    """Return the key of each method's first example run."""
    key_by_method: dict[str, str] = {}
    for key, run in examples.items():
        key_by_method.setdefault(run.method, key)
    return list(key_by_method.values())


def _time_run(run: RunConfig, problem: Problem, limit: float) -> _Timing:
    """Return the estimated seconds of a run's set-up and of its rounds, within `limit` seconds."""
    from fedscale.sweep.estimates import timing

    # `estimate` times ever larger parts of the run and tries to finish by the deadline. That
    # deadline leaves a third of the hard limit in reserve, since a part can be unexpectedly slow.
    with time_limit(limit):
        return timing.estimate(run, problem, deadline=time.perf_counter() + limit * 2 / 3)


def _extrapolate(examples: dict[str, RunConfig], timings: dict[str, _Timing]) -> dict[str, float]:
    """Return the seconds of the examples with `timings`, and extrapolate those of the others.

    A run takes its set-up time plus a fixed time per gradient. Both come from the first timed run
    of its method or, if there is none, are averages over the timed methods.
    """
    run_seconds = {
        key: setup_seconds + rounds_seconds
        for key, (setup_seconds, rounds_seconds) in timings.items()
    }
    costs: dict[str, tuple[float, float]] = {}  # (set-up seconds, seconds per gradient) by method
    for key, (setup_seconds, rounds_seconds) in timings.items():
        if num_gradients := gradient_count(examples[key]):
            costs.setdefault(examples[key].method, (setup_seconds, rounds_seconds / num_gradients))
    if not costs:  # No timed run computes gradients, so there is nothing to extrapolate from.
        return run_seconds
    mean_setup = statistics.mean(setup_seconds for setup_seconds, _ in costs.values())
    mean_per_gradient = statistics.mean(per_gradient for _, per_gradient in costs.values())
    for key, run in examples.items():
        setup_seconds, per_gradient = costs.get(run.method, (mean_setup, mean_per_gradient))
        run_seconds.setdefault(key, setup_seconds + per_gradient * gradient_count(run))
    return run_seconds


def _format_estimate(
    plan: Plan,
    pending: Sequence[RunConfig],
    run_seconds: dict[str, float],
    source: str,
    schedule: Schedule,
) -> str:
    """Return a message with the sweep's estimated duration and number of parallel runs.

    `run_seconds` maps a configuration's `_cost_key` to the duration of one run, and `source` says
    where these durations are from. The range extends from the best case to the assumed slowdown.
    """
    run_counts = _run_counts(plan, pending)
    # A configuration that `run_seconds` lacks is assumed to take the average time.
    average = sum(run_seconds.values()) / len(run_seconds)
    durations: list[float] = []  # one element per run
    for key, count in run_counts.items():
        durations += [run_seconds.get(key, average)] * count

    parallel = _parallel_runs(plan, schedule.max_parallel)
    simultaneous = min(parallel, max(1, len(durations)))
    longest = max(durations, default=0.0)
    # At best, the work is divided evenly, but a sweep lasts at least as long as its longest run.
    best_case = max(sum(durations) / simultaneous, longest)
    best_case += schedule.tuning_seconds(
        lambda run: run_seconds.get(_cost_key(run), average), parallel
    )
    # Outside a dry run, a tuned sweep is estimated for its final runs, which take over the workers
    # that the tuning has started.
    reuses_workers = plan.request.tune and not plan.request.dry_run
    if not reuses_workers:
        best_case += STARTUP_SECONDS
    slowdown = _SAVED_RUNS_SLOWDOWN if source == FROM_SAVED_RUNS else PARALLEL_SLOWDOWN
    time_range = format_range(best_case, best_case * slowdown)
    return f"estimated duration: {time_range}, {parallel} runs at a time ({source})"


def _run_counts(plan: Plan, pending: Sequence[RunConfig]) -> Counter[str]:
    """Return how many runs of each configuration remain, by `_cost_key`."""
    run_counts = Counter(_cost_keys(pending))
    if not plan.space:
        return run_counts
    # The configurations of a search's runs are not known yet. The runs are divided evenly among the
    # examples that come from the search space rather than from `pending`. With 30 such runs and
    # three such examples, each example counts ten times.
    search_keys = _examples(plan, pending).keys() - run_counts.keys()
    for key in search_keys:
        run_counts[key] = round(plan._num_remaining_trial_runs / len(search_keys))
    return run_counts


def _parallel_runs(plan: Plan, max_parallel: float) -> int:
    """Return how many runs fit on this machine's CPUs at once. A cluster's size is not known."""
    if plan.address != "local":
        return 1
    # `plan.widest` is the run with the most workers, and its `blocks()` has one item per worker.
    workers = len(plan.widest.blocks())
    cpus_per_run = workers * plan.base.cpus
    return max(1, int(min(max_parallel, sessions.cpu_count() // cpus_per_run)))
