"""State a sweep's GPU-hours and GPU memory before any data is downloaded or any step is timed.

The figures come from the cost model in `operations`.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from fedscale.config import ConfigError, RunConfig, gpu_share
from fedscale.core.durations import HOUR
from fedscale.sweep.estimates import rates
from fedscale.sweep.estimates.schedule import Wave

if TYPE_CHECKING:
    from fedscale.sweep.planning.plan import Plan

LONG_CORE_HOURS = 1.0
"""A sweep that needs less is not worth renting hardware for."""
MIN_LONG_PASSES = 5_000
"""With fewer forward passes, even a ViT-B/16 needs less, so no model is built to find out."""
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
    """Return lines on the hours and the GPU memory that `work` needs."""
    if not work:
        return []
    from fedscale.sweep.estimates import gpu_memory, model_cost, operations

    num_runs = sum(wave.size for wave in work)
    counted = sample(work)
    runs = [run for run, _ in counted]
    most_passes = max(
        operations.training_passes(run) + operations.evaluation_passes(run) for run in runs
    )
    if only_if_long and num_runs * most_passes < MIN_LONG_PASSES:
        return []
    for run in runs:
        if cause := model_cost.why_unknown(run):
            line = f"the GPU-hours are unknown, because {run.backbone.as_setting} failed: {cause}"
            return [] if only_if_long else [line]
    core_hours = num_runs * _mean_hours(counted, is_gpu=False)
    is_long = core_hours >= LONG_CORE_HOURS
    if only_if_long and not is_long:
        return []
    gpu_hours = num_runs * _mean_hours(counted, is_gpu=True)
    lines = [
        f"estimated computing for {num_runs:,} runs: {_rounded(gpu_hours)} GPU-hours, or "
        f"{_rounded(core_hours)} core-hours without a GPU (an estimate from counting operations, "
        f"which no GPU has confirmed; it assumes {rates.GPU_FLOPS / 1e12:g} TFLOPS per GPU and "
        f"{rates.CORE_FLOPS / 1e9:g} GFLOPS per core)"
    ]
    if all(gpu_share(run.gpus_per_worker) for run in runs):
        lines.append(gpu_memory.describe(runs, num_runs))
    return [*lines, *_advice(counted)] if is_long else lines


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
