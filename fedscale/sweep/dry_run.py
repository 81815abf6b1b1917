"""The output of `--dry-run`: estimated duration and memory, number of runs, and settings.

`describe` prints these parts for a `Plan`, which lists a sweep's runs. The estimates load the data,
build the models and time a few training steps. Time limits keep these measurements short.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from itertools import chain
from typing import TYPE_CHECKING, Any

from rich.console import Console

from fedscale.compat.decorators import backward_compatible
from fedscale.config import ConfigError, RunConfig, gpu_share
from fedscale.placement import sessions
from fedscale.placement.capacity import Machine
from fedscale.records import files
from fedscale.sweep import downloads, duration
from fedscale.sweep._gpu_sharing import plan_gpus
from fedscale.sweep.axes import Axis
from fedscale.sweep.memory_budget import MemoryBudget
from fedscale.sweep.plan import Plan
from fedscale.sweep.tuning_plan import TuningPlan

if TYPE_CHECKING:
    from fedscale.engine.problems import Problem


# The decorator adds warnings about saved runs that a bug in an earlier release may have affected.
@backward_compatible("suspect_runs.warn_in_dry_run")
def describe(plan: Plan, console: Console, tuning: TuningPlan | None = None) -> None:
    """Print a sweep's estimated duration, its runs and their resources, and then its settings."""
    console.print(f"sweep {plan.sweep.name} at scale {plan.request.scale}")
    with _status(console, "loading the data and timing a few training steps"):
        estimates = _estimates(plan, tuning)
    tuning_lines = tuning.describe() if tuning else ()
    for line in chain(estimates, _resources(plan), tuning_lines, _settings(plan)):
        console.print(line, highlight=False, markup=False)
    console.print(f"results would be saved in {files.display_path(plan.folder)}", highlight=False)


def _status(console: Console, text: str) -> AbstractContextManager[object]:
    """Show a spinner during a `with` block, if the output goes to a terminal."""
    return console.status(text) if console.is_terminal else nullcontext()


def _estimates(plan: Plan, tuning: TuningPlan | None) -> list[str]:
    """Return the lines on a sweep's duration, which comes first, and on its memory and GPUs."""
    resource_lines = []
    load = _cached_loader()
    # The sweep runs on this machine unless it names a cluster or the machine is too small.
    runs_here = plan.address == "local"
    try:
        plan._preflight()  # Checks that the machine has enough CPUs and GPUs.
    except ConfigError as error:
        resource_lines.append(f"this sweep needs a larger machine or a cluster: {error}")
        runs_here = False
    # `plan.every` has the unfinished grid runs and sample configurations of a search. `budget` is
    # their memory estimate, or None if there is none.
    budget, memory_lines = _estimate_memory(plan.every, load)
    resource_lines += memory_lines

    # The duration depends on how many runs fit at once into this machine's memory and GPUs.
    max_parallel = math.inf
    if budget and runs_here:
        budget.check_local()  # Raises ConfigError if even a single run does not fit.
        max_parallel = budget.local_limit()
    timed_plan = _with_trials(plan, tuning) if tuning else plan
    if runs_here and (num_gpus := sessions.local_gpus()):
        this_machine = Machine(sessions.cpu_count(), num_gpus)
        # The GPU plan receives the memory estimate too, so its limit replaces the one above.
        gpu_plan = plan_gpus(tuning or plan, [this_machine], budget)
        max_parallel = gpu_plan.parallel_runs
        if gpu_plan.share:  # The fraction of a GPU per worker is 0 for runs on CPUs.
            resource_lines.append(gpu_plan.description)

    # The preview has lines on completed runs and pending downloads, and ends with the duration.
    *status_lines, duration_line = duration.preview(timed_plan, max_parallel, load)
    return [duration_line, *status_lines, *resource_lines]


def _with_trials(plan: Plan, tuning: TuningPlan) -> Plan:
    """Return a copy of `plan` that also has the runs of all tuning trials, to estimate their time.

    Every run with tuned hyperparameters is assumed to cost as much as the untuned run.
    """
    trial_runs: list[tuple[RunConfig, str]] = []
    for search in tuning.searches:
        # Without any overrides, `runs` returns the untuned run for each validation seed.
        untuned_runs = search.runs({})
        # An entry of the grid is (configuration, label), and trials need no label.
        trial_runs += [(run, "") for run in untuned_runs * search.trials]
    return replace(plan, grid=[*trial_runs, *plan.grid])


def describe_memory(runs: Sequence[RunConfig], address: str, console: Console) -> float:
    """Print the estimated memory use of the sweep's largest run.

    Return how many runs fit in this machine's memory at once, or infinity if there is no estimate
    or the sweep runs on a cluster.

    Raises:
        ConfigError: `address` is "local" and a run does not fit on this machine.
    """
    budget, lines = _estimate_memory(runs, _cached_loader())
    for line in lines:
        console.print(line, highlight=False, markup=False)
    if budget is None or address != "local":
        return math.inf
    budget.check_local()
    return budget.local_limit()


def _cached_loader() -> Callable[[RunConfig], Problem]:
    """Return a function that loads a run's data and weights (its `Problem`), each only once."""
    problems: dict[tuple[Any, ...], Problem] = {}

    def load(run: RunConfig) -> Problem:
        from fedscale.engine.problems import load_problem, problem_key

        key = problem_key(run)
        if key not in problems:
            problems[key] = load_problem(run)
        return problems[key]

    return load


def _estimate_memory(
    runs: Sequence[RunConfig], load: Callable[[RunConfig], Problem]
) -> tuple[MemoryBudget | None, list[str]]:
    """Return the runs' memory estimate, if there is one, and lines on it and on their models."""
    # `duration.BUDGET` is the time in seconds for a dry run's measurements. With 0, no data or
    # model may be loaded.
    if not duration.BUDGET:
        return None, []
    if downloads.pending(runs):
        return None, ["memory can be estimated once the data and weights have been downloaded"]
    from fedscale.engine import pools

    pools.import_worker()  # importing torch must not be interrupted by the time limit
    try:
        with downloads.hub_offline():
            load(runs[0])  # This precedes the time limit, which a large dataset could exceed.
            # `FIRST_BUDGET` is the number of seconds after which a measurement is interrupted.
            with duration.time_limit(duration.FIRST_BUDGET):
                budget = MemoryBudget.estimate(runs, load)
    except Exception as error:  # a real run reports the error in full
        return None, [f"memory could not be estimated: {files.one_line(error)}"]
    return budget, [budget.describe(), *_describe_paths(runs, load)]


def _describe_paths(runs: Sequence[RunConfig], load: Callable[[RunConfig], Problem]) -> list[str]:
    """Say whether each of the runs' models takes the plain path or a fast one, and why.

    The plain path trains the PyTorch module as it is, and the fast ones are optimized equivalents.
    """
    from fedscale.engine.problems import learner_key

    # Runs with the same `learner_key` train the same model in the same way. The seed is left out of
    # the comparison, because it changes a model's weights but not its path.
    distinct = {learner_key(run.model_copy(update={"seed": 0}), precision=""): run for run in runs}
    lines = []
    try:
        with downloads.hub_offline(), duration.time_limit(duration.FIRST_BUDGET):
            for run in distinct.values():
                lines.append(f"{run.backbone.as_setting}: {_describe_path(run, load(run))}")
    except Exception as error:  # a real run reports the error in full
        lines.append(f"the training path could not be determined: {files.one_line(error)}")
    return list(dict.fromkeys(lines))


def _describe_path(run: RunConfig, problem: Problem) -> str:
    """Name the code that trains a run's model, which may require building the model on the CPU."""
    from fedscale.engine.problems import precision_of
    from fedscale.lazy import with_float32_default

    if run.algorithm is not None:
        return "plain module (an fs.Algorithm trains it with its own code)"
    if not run.backbone._has_plain_path:
        return "the backbone's own training code"
    # A learner is the object that trains and evaluates the model; it chooses the path when built.
    build_learner = with_float32_default(run.backbone.learner)
    learner = build_learner(run, problem, precision_of(run, "cpu"), "cpu")
    return str(learner._describe_path())


def _settings(plan: Plan) -> Iterator[str]:
    """Yield the lines of `--dry-run` output that list the sweep's settings and baselines."""
    sweep = plan.sweep
    is_search = plan.space is not None
    yield "settings:"
    # `plan.base` is the first method's configuration, and `sweep.axes` has the swept settings. A
    # swept key that this configuration lacks is listed too; the placeholder "" is never printed.
    settings = {**plan.base.flat(), **dict.fromkeys(sweep.axes, "")}
    for key, value in settings.items():
        if key in sweep.axes:
            yield f"  {key} = {_describe_axis(sweep.axes[key], is_search)}"
        elif key == "seed":
            more = "" if plan.request.until is None else "; --until adds more as needed"
            yield f"  seed = {', '.join(map(str, plan.request.seeds))}  (each run once{more})"
        elif key != "method" or len(sweep.methods) == 1:  # Several methods are listed below.
            yield f"  {key} = {value}"
    if len(sweep.methods) > 1:
        yield f"  methods: {', '.join(sweep.methods)}"
    if is_search:
        yield f"  objective: {plan.mode}imize {plan.metric}"
    else:  # A case is a named group of overrides. A search ignores the cases.
        for name, overrides in sweep.cases_at(plan.request.scale).items():
            changes = ", ".join(f"{key}={value}" for key, value in overrides.items())
            yield f"  case {name!r}: {changes}"
    # A reference is a baseline that is run in addition to the grid.
    for label, (method, overrides) in sweep.references.items():
        changes = "".join(f", {key}={value}" for key, value in overrides.items())
        yield f"  reference {label!r}: {method}{changes}"


def _describe_axis(axis: Axis, is_search: bool) -> str:
    """Return a setting's list of values or its range, and how the sweep uses it."""
    # With `search=True`, `text` shows the axis's range, if it has one, instead of its values.
    if is_search:
        return f"{axis.text(search=True)}  (searched)"
    if axis.values:
        return f"{axis.text(search=False)}  (swept)"
    # A grid cannot use a range without values, so this range is searched by `--tune`.
    return f"{axis.text(search=True)}  (tuned)"


def _resources(plan: Plan) -> Iterator[str]:
    """Yield `--dry-run` lines with the run count, the CPU and GPU needs, and any warnings."""
    # A search space has one base configuration per method.
    bases = plan.space.bases.values() if plan.space else [plan.base]
    runs = [*bases, *(run for run, _ in plan.grid)]
    rounds = {run.total_steps for run in runs}  # A step is one communication round.
    span = f"{min(rounds)}"
    if len(rounds) > 1:
        span += f" to {max(rounds)}"
    yield (
        f"runs: {plan.count} ({len(plan.grid)} from the grid and references, "
        f"{plan.searched} searched), {span} rounds each"
    )
    share = gpu_share(plan.base.gpus_per_worker)
    gpus = "up to 1 GPU, if available" if share < 0 else f"{share:g} GPU"  # "auto" gives -1.
    # `widest` is the run with the most workers, each of which has one block of clients.
    workers = len(plan.widest.blocks()) if plan.widest.uses_ray else 1
    yield (
        f"each run requests {workers} worker(s) × {plan.base.cpus} CPU and {gpus}; "
        f"Ray address: {plan.address}; this machine has {sessions.cpu_count()} CPUs"
    )
    yield from plan.notes
    yield from plan.split_notes
