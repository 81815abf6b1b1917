"""The output of `--dry-run`: estimated duration, memory and disk space, runs and settings.

`describe` prints these sections for a `Plan`, which lists a sweep's runs. The estimates load the
data, build the models and time a few training steps. Time limits keep these measurements short.
"""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext, suppress
from itertools import chain
from typing import TYPE_CHECKING, Any

from rich.console import Console

from fedscale.cluster import sessions
from fedscale.cluster.capacity import Machine
from fedscale.cluster.unattended import no_breakpoints
from fedscale.config import ConfigError, RunConfig, gpu_share
from fedscale.models.pretrained import hub
from fedscale.store.io import files
from fedscale.sweep.estimates import computing, downloads, duration, settings_text
from fedscale.sweep.estimates.memory_budget import MemoryBudget
from fedscale.sweep.estimates.schedule import Wave
from fedscale.sweep.execution.gpu_sharing import plan_gpus
from fedscale.sweep.execution.state import Progress
from fedscale.sweep.planning.plan import Plan
from fedscale.sweep.tuning.search import Search
from fedscale.sweep.tuning.shared_searches import assume_copied
from fedscale.sweep.tuning.tuning_plan import TuningPlan

if TYPE_CHECKING:
    from fedscale.engine.problems import Problem

_OFFLINE = re.compile(r"(?i)offline.?mode|HF_HUB_OFFLINE|LocalEntryNotFound|couldn't connect")
"""Matches the errors of Hugging Face's libraries about a download that a dry run has prevented."""


def describe(plan: Plan, console: Console, tuning: TuningPlan | None = None) -> None:
    """Print a sweep's estimated duration and resources, and then what it would train."""
    stages = filter(None, (tuning, plan))
    invalidated_lines = [line for stage in stages for line in stage.drop_invalidated()]
    console.print(f"sweep {plan.sweep.name} at scale {plan.request.scale}")
    with _status(console, "loading the data and timing a few training steps"):
        estimates = _estimates(plan, tuning)
    # `tuning` is the plan of the hyperparameter searches of `--tune`, or None without that option.
    tuning_lines = tuning.describe() if tuning else ()
    for line in chain(estimates, _resources(plan), settings_text.describe(plan), tuning_lines):
        console.print(line, highlight=False, markup=False)
    console.print(f"results would be saved in {files.display_path(plan.folder)}", highlight=False)
    for line in invalidated_lines:
        console.print(line, highlight=False)


def _status(console: Console, text: str) -> AbstractContextManager[object]:
    """Show a spinner during a `with` block, if the output goes to a terminal."""
    return console.status(text) if console.is_terminal else nullcontext()


def _cached_loader() -> Callable[[RunConfig], Problem]:
    """Return a function that loads a run's data and weights (its `Problem`), each only once."""
    from fedscale.engine.problems import load_problem, problem_key
    from fedscale.engine.shared_arrays import DistinctArrays

    problems: dict[tuple[Any, ...], Problem] = {}
    arrays = DistinctArrays()

    def load(run: RunConfig) -> Problem:
        key = problem_key(run)
        if key not in problems:
            problems[key] = arrays.share(load_problem(run))
        return problems[key]

    return load


def _estimates(plan: Plan, tuning: TuningPlan | None) -> list[str]:
    """Return the lines on a sweep's duration, followed by those on its memory, disk and GPUs."""
    from fedscale.sweep.estimates import storage

    load = _cached_loader()
    shortage_lines = _describe_shortage(plan)
    # The sweep runs on this machine unless it names a cluster or the machine is too small.
    runs_here = plan.address == "local" and not shortage_lines

    if tuning and not plan.request.fresh:
        assume_copied(tuning)
    tests = _remaining_tests(plan, tuning) if tuning else plan
    pending = duration.pending_runs(tests)
    # Like the real command, a dry run checks only what it has to train.
    checked = list(pending)
    if plan.space and plan._num_remaining_trial_runs:
        checked += plan.space.examples()
    if tuning and pending:
        checked += tuning.every
    check_lines = _check(checked, load) if plan.request.train else []

    # `plan.every` has the configurations to estimate: all runs of a grid, and a few
    # examples of those that a search may try.
    budget, memory_lines = _estimate_memory(plan.every, load)
    runs_in_memory = _runs_that_fit(budget) if runs_here else math.inf

    # The duration depends on how many runs can execute at once.
    num_gpus = sessions.local_gpus() if runs_here else 0
    if num_gpus:
        # A `TuningPlan` is a `Plan` too. With `--tune`, the GPUs are divided among its trials.
        max_parallel, gpu_lines = _share_local_gpus(tuning or plan, num_gpus, budget)
    else:
        max_parallel, gpu_lines = runs_in_memory, []

    # The preview has lines on completed runs and pending downloads, and ends with the duration.
    searches = tuning.searches if tuning else []
    waves_by_search = [_remaining_waves(search) for search in searches]
    preview = duration.preview(tests, max_parallel, load, waves_by_search)

    # A validation run stores as much as a test run, whose model has been measured.
    validation_waves = [Wave(search.base, sum(search._waves())) for search in searches]
    work = computing.remaining_work(tests, pending, validation_waves)
    storage_lines = storage.describe(work, plan.folder)

    duration_lines = preview[-1:]
    status_lines = [_describe_run_count(plan), *preview[:-1]]
    return [
        *duration_lines,
        *status_lines,
        *check_lines,
        *shortage_lines,
        *memory_lines,
        *storage_lines,
        *gpu_lines,
    ]


def _describe_shortage(plan: Plan) -> list[str]:
    """Return one line if a run needs more CPUs or GPUs than this machine has, and else none."""
    try:
        plan._preflight()
    except ConfigError as error:
        return [f"this sweep needs a larger machine or a cluster: {error}"]
    return []


def _runs_that_fit(budget: MemoryBudget | None) -> float:
    """Return how many runs fit in this machine's memory at once; infinity without an estimate."""
    if budget is None:
        return math.inf
    budget.check_local()  # This raises a ConfigError if even a single run does not fit.
    return budget.local_limit()


def _share_local_gpus(
    plan: Plan, num_gpus: int, budget: MemoryBudget | None
) -> tuple[float, list[str]]:
    """Return how many runs this machine's CPUs, GPUs and memory allow at once, and lines on it."""
    this_machine = Machine(sessions.cpu_count(), num_gpus)
    gpu_plan = plan_gpus(plan, [this_machine], budget)
    uses_gpus = bool(gpu_plan.share)  # `share` is the fraction of a GPU that each worker gets.
    return gpu_plan.parallel_runs, [gpu_plan.description] if uses_gpus else []


def _remaining_waves(search: Search) -> list[Wave]:
    """Return a search's unfinished runs, each assumed to cost as much as the untuned run."""
    return [Wave(search.space.base, size) for size in search._waves() if size]


def _remaining_tests(plan: Plan, tuning: TuningPlan) -> Plan:
    """Return the plan of the unfinished test runs; untuned runs stand in for unknown winners."""
    runs = []
    for search in tuning.searches:
        if search.remaining:
            runs += [search.base] * len(search.test_seeds)
        elif selected := search.select():
            winner, _ = selected
            test_runs = [winner.replace({"seed": seed}) for seed in search.test_seeds]
            runs += plan._without_stored(test_runs)
    return plan._replace(progress=Progress([(run, "") for run in runs]))


def describe_memory(runs: Sequence[RunConfig], address: str, console: Console) -> float:
    """Print the estimated memory use of the sweep's largest run.

    Return how many runs fit in this machine's memory at once, or infinity if there is no estimate
    or the sweep runs on a cluster.

    Raises:
        ConfigError: A run rejects its data or model, or `address` is "local" and a run does not
            fit on this machine.
    """
    load = _cached_loader()
    check_lines = _check(runs, load)
    budget, lines = _estimate_memory(runs, load)
    for line in [*check_lines, *lines]:
        console.print(line, highlight=False, markup=False)
    return _runs_that_fit(budget) if address == "local" else math.inf


def _measurement_time_limit() -> AbstractContextManager[object]:
    """Return a context that interrupts a measurement after `duration.FIRST_BUDGET` seconds."""
    return duration.time_limit(duration.FIRST_BUDGET)


def _check(runs: Sequence[RunConfig], load: Callable[[RunConfig], Problem]) -> list[str]:
    """Make the checks that precede training, without downloads; say if they were cut short.

    Raises:
        ConfigError: The real command would refuse one of the runs.
    """
    if not duration.BUDGET:
        return []
    from fedscale.engine.problems import problem_key

    originals = runs
    runs = [_without_download(run) for run in originals]
    by_problem = {problem_key(run): run for run in runs}
    available = {key: run for key, run in by_problem.items() if not downloads.pending([run])}
    if not available:
        return []
    from fedscale.engine import client_actors
    from fedscale.sweep.planning import run_checks

    # This imports torch, which the time limit below must not interrupt.
    client_actors.import_worker()
    try:
        with downloads.hub_offline(), no_breakpoints():
            problems = {key: load(run) for key, run in available.items()}
            loaded = [run for run in runs if problem_key(run) in problems]
            with _measurement_time_limit():
                run_checks.check(loaded, problems)
                if loaded != list(originals):  # The skipped estimate would refuse some runs.
                    MemoryBudget.estimate(loaded, load)
    except Exception as error:
        if _is_refusal(error):
            raise
        return [f"the data and models could not be checked: {files.one_line(error)}"]
    return []


def _without_download(run: RunConfig) -> RunConfig:
    """Replace absent pretrained weights by random ones, for which the checks end alike."""
    weight_file = downloads.weight_file(run.backbone)
    if weight_file and not run.warm_start and not hub.cached_path(*weight_file):
        with suppress(ConfigError):
            return run.replace({"backbone.weights": "random"})
    return run


def _is_refusal(error: Exception) -> bool:
    """Return whether the real command, which may download files, would refuse to start too."""
    needs_download = downloads.FAILED_DOWNLOAD.search(str(error)) or _OFFLINE.search(str(error))
    return isinstance(error, ConfigError) and not needs_download


def _estimate_memory(
    runs: Sequence[RunConfig], load: Callable[[RunConfig], Problem]
) -> tuple[MemoryBudget | None, list[str]]:
    """Return the runs' memory estimate, if there is one, and lines on it and on their models."""
    are_measurements_disabled = not duration.BUDGET  # A dry run may then load no data or model.
    if are_measurements_disabled:
        return None, []
    if downloads.pending(runs):
        return None, ["memory can be estimated once the data and weights have been downloaded"]
    from fedscale.engine import client_actors

    # This imports torch, which the time limit below must not interrupt.
    client_actors.import_worker()
    try:
        with downloads.hub_offline():  # A dry run downloads nothing from the Hugging Face Hub.
            load(runs[0])  # This precedes the time limit, which a large dataset could exceed.
            with _measurement_time_limit():
                budget = MemoryBudget.estimate(runs, load)
    except Exception as error:  # a real run reports the error in full
        if _is_refusal(error):
            raise
        return None, [f"memory could not be estimated: {files.one_line(error)}"]
    return budget, [budget.describe(), *_describe_training_paths(runs, load)]


def _describe_training_paths(
    runs: Sequence[RunConfig], load: Callable[[RunConfig], Problem]
) -> list[str]:
    """Say whether each of the runs' models takes the plain path or a fast one, and why.

    The plain path trains the PyTorch module as it is, and the fast ones are optimized equivalents.
    """
    from fedscale.engine.problems import learner_key

    # One run per model is enough. Runs with the same `learner_key` train the same model in the same
    # way. All keys get the same seed and precision, so that these two do not tell runs apart.
    run_by_model: dict[tuple[Any, ...], RunConfig] = {}
    for run in runs:
        with_fixed_seed = run.model_copy(update={"seed": 0})
        # Whether an algorithm is batched also depends on its class, protocol and optimizer.
        method = run.algorithm and (run.method, type(run.algorithm), type(run.optimizer))
        run_by_model[learner_key(with_fixed_seed, precision=""), method] = run
    lines = []
    try:
        with downloads.hub_offline(), _measurement_time_limit():
            for run in run_by_model.values():
                subject = run.backbone.as_setting
                if run.algorithm is not None:
                    subject = f"{run.algorithm.as_setting} with {subject}"
                lines.append(f"{subject}: {_describe_training_path(run, load(run))}")
    except Exception as error:  # a real run reports the error in full
        lines.append(f"the training path could not be determined: {files.one_line(error)}")
    return list(dict.fromkeys(lines))  # Equal lines are shown once.


def _describe_training_path(run: RunConfig, problem: Problem) -> str:
    """Name the code that trains a run's model, which may require building the model on the CPU."""
    from fedscale.core.lazy import with_float32_default
    from fedscale.engine.algorithm.training_path import describe_training_path
    from fedscale.engine.problems import precision_of

    if run.algorithm is not None:
        return describe_training_path(run, problem)
    if not run.backbone._has_plain_path:  # This kind of model offers no choice of path.
        return "the backbone's own training code"
    # A learner is the object that trains and evaluates the model; it chooses the path when built.
    # `with_float32_default` builds it with PyTorch's default dtype, whatever the caller has set.
    build_learner = with_float32_default(run.backbone.learner)
    learner = build_learner(run, problem, precision_of(run, "cpu"), "cpu")
    return str(learner._describe_path())


def _resources(plan: Plan) -> Iterator[str]:
    """Yield `--dry-run` lines with the CPU and GPU needs, and any warnings."""
    from fedscale.sweep.planning import interval_width

    yield from interval_width.notes(plan)
    yield _describe_requested_resources(plan)
    yield from plan.notes  # These are the warnings and hints that arose during planning.


def _describe_run_count(plan: Plan) -> str:
    """Return the line with the sweep's number of runs, and their number of rounds."""
    round_counts = {run.total_steps for run in plan.every}  # A step is one communication round.
    rounds_text = f"{min(round_counts)}"
    if len(round_counts) > 1:
        rounds_text += f" to {max(round_counts)}"
    # `plan.searched` is the number of runs that a search adds, and `plan.count` is the total.
    return (
        f"runs: {plan.count} ({len(plan.grid)} from the grid and references, "
        f"{plan.searched} searched), {rounds_text} rounds each"
    )


def _describe_requested_resources(plan: Plan) -> str:
    """Return the line with the workers, CPUs and GPUs that a run requests."""
    share = gpu_share(plan.base.gpus_per_worker)  # This is −1 for the setting "auto".
    gpus = "up to 1 GPU, if available" if share < 0 else f"{share:g} GPU"
    # The line describes the run with the most workers. `blocks` returns one range of client IDs per
    # worker, and a run without Ray is a single process.
    workers = len(plan.widest.blocks())
    return (
        f"each run requests {workers} worker(s) × {plan.base.cpus} CPU and {gpus}; "
        f"Ray address: {plan.address}; this machine has {sessions.cpu_count()} CPUs"
    )
