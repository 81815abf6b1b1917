"""State a sweep's GPU-hours and core-hours before any data is downloaded or any step is timed.

The figures come from the cost model in `operations`.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from fedscale.config import ConfigError, RunConfig
from fedscale.core.durations import HOUR
from fedscale.data.catalogue import CATALOGUE
from fedscale.sweep.estimates.schedule import Wave

if TYPE_CHECKING:
    from fedscale.sweep.planning.plan import Plan

LONG_CORE_HOURS = 1.0
"""A sweep that needs less is not worth renting hardware for."""
MAX_COUNTED_RUNS = 500
"""A larger sweep is estimated from a random sample of this many runs."""
SMALL_EVAL_SIZE = 500
MIN_SAVING = 0.1
"""A setting is named if it saves at least this fraction of the time."""


def remaining_work(
    plan: Plan, pending: Sequence[RunConfig], validation_waves: Sequence[Wave] = ()
) -> list[Wave]:
    """Return the `pending` runs, the waves of `--tune`, and examples for a search's trials."""
    work = [Wave(run, 1) for run in pending]
    work += validation_waves
    if plan.space:
        examples = plan.space.examples()
        num_runs = plan._num_remaining_trial_runs
        for index, example in enumerate(examples):
            work.append(Wave(example, len(range(index, num_runs, len(examples)))))
    return [wave for wave in work if wave.size]


def describe(work: Sequence[Wave], only_if_long: bool = True) -> list[str]:
    """Return lines on the hours that `work` needs; none if a model or dataset has unknown cost."""
    from fedscale.sweep.estimates import operations

    num_runs = sum(wave.size for wave in work)
    counted = sample(work)
    is_known = all(
        run.data.name in CATALOGUE and operations.forward_flops(run) for run, _ in counted
    )
    if not counted or not is_known:
        return []
    core_hours = num_runs * _mean_hours(counted, is_gpu=False)
    is_long = core_hours >= LONG_CORE_HOURS
    if only_if_long and not is_long:
        return []
    gpu_hours = num_runs * _mean_hours(counted, is_gpu=True)
    line = (
        f"estimated computing for {num_runs:,} runs: {_rounded(gpu_hours)} GPU-hours, or "
        f"{_rounded(core_hours)} core-hours without a GPU (from counting operations, assuming "
        f"{operations.GPU_FLOPS / 1e12:g} TFLOPS per GPU and "
        f"{operations.CORE_FLOPS / 1e9:g} GFLOPS per core)"
    )
    return [line, *_advice(counted)] if is_long else [line]


def sample(work: Sequence[Wave]) -> Sequence[Wave]:
    """Return a sample of the work that is small enough to count."""
    if len(work) <= MAX_COUNTED_RUNS:
        return work
    sizes = [wave.size for wave in work]
    drawn = Counter(random.Random(0).choices(range(len(work)), sizes, k=MAX_COUNTED_RUNS))
    return [Wave(work[index].example, count) for index, count in drawn.items()]


def _mean_hours(work: Sequence[Wave], is_gpu: bool) -> float:
    from fedscale.sweep.estimates import operations

    seconds = sum(operations.run_seconds(run, is_gpu) * size for run, size in work)
    return seconds / sum(wave.size for wave in work) / HOUR


def _advice(work: Sequence[Wave]) -> Iterator[str]:
    """Yield the setting that saves most, and a warning about GPUs that are much slower."""
    longest_interval = max(run.eval_every for run, _ in work)
    candidates = {"data.eval_size": SMALL_EVAL_SIZE, "eval_every": 2 * longest_interval}
    saving, key = max((_saving(work, key, value), key) for key, value in candidates.items())
    if saving >= MIN_SAVING:
        yield (
            f"{key}={candidates[key]} would save about {100 * saving:.0f} % of the GPU-hours; "
            "the last round is still evaluated in full"
        )
    else:
        yield "less evaluation would save little; lower rounds, local.epochs or the number of runs"
    if any(run.prompts and run.precision == "auto" for run, _ in work):
        yield "T4 and V100 GPUs lack bfloat16, so they tune prompts in float32 and need longer"


def _saving(work: Sequence[Wave], key: str, value: int) -> float:
    """Return the fraction of the GPU time that a setting would save."""
    try:
        changed = [Wave(run.replace({key: value}, []), size) for run, size in work]
    except ConfigError:
        return 0.0
    return 1 - _mean_hours(changed, is_gpu=True) / _mean_hours(work, is_gpu=True)


def _rounded(hours: float) -> str:
    if hours < 0.01:
        return "under 0.01"
    return f"{hours:.2g}" if hours < 10 else f"{float(f'{hours:.3g}'):,.0f}"
