"""Decide how many workers share a GPU under `gpus_per_worker=auto`, for sweeps and dry runs.

A worker is a process that simulates some of a run's clients. Its share is the number of GPUs that
it reserves from Ray, such as 0.25 if four workers share one GPU, or 0 if it runs on CPUs. A smaller
share lets more runs proceed at once, but it is chosen automatically only for small models.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from fedscale.cluster import capacity
from fedscale.cluster.gpus import has_exclusive_gpu, smallest_gpu_memory
from fedscale.config import gpu_share
from fedscale.sweep.estimates.memory_budget import MemoryBudget
from fedscale.sweep.planning.plan import Plan

SMALL_MODEL_BYTES = 256 * 2**20
"""Workers share a GPU if their models, gradients and client state take at most this much."""
WORKER_GPU_BYTES = 3 * 10**9
"""GPU memory allowed for a sharing worker's CUDA context, cached inputs and activations."""
MAX_WORKERS_PER_GPU = 8
"""Workers take turns on a GPU, so their number is limited even if more would fit."""


@dataclass(frozen=True)
class GpuPlan:
    """The GPUs that each worker reserves, the runs that then fit at once, and an explanation."""

    share: float
    parallel_runs: int
    description: str


def plan_gpus(
    plan: Plan, nodes: Sequence[capacity.Machine], budget: MemoryBudget | None
) -> GpuPlan:
    """Divide the GPUs of `nodes` among a sweep's workers. The sweep's runs must fit on the nodes.

    Without a memory estimate (`budget`), workers share a GPU only as far as one run requires.
    """
    widest_run = plan.widest  # the run with the most workers
    workers_per_run = len(widest_run.blocks())  # `blocks` has one range of clients per worker.
    # `check_fit` returns the requested share or, for "auto", the largest with which the run fits.
    default_share = capacity.check_fit(widest_run, nodes)
    capacity.check_sharing(widest_run, default_share, nodes, plan.address)
    runs_in_memory = _runs_in_memory(plan, budget)

    uses_gpus = default_share != 0
    if uses_gpus and widest_run.gpus_per_worker == "auto":
        share, advice = _automatic_share(plan, nodes, budget, default_share, runs_in_memory)
    else:
        share, advice = default_share, ""

    fitting_workers = capacity.count_fitting_workers(nodes, widest_run.cpus, share)
    parallel_runs = int(min(runs_in_memory, fitting_workers // workers_per_run))
    if not uses_gpus:
        return GpuPlan(share, parallel_runs, description="")
    cpu_workers = capacity.count_fitting_workers(nodes, widest_run.cpus, 0)
    runs_on_cpus = int(min(runs_in_memory, cpu_workers // workers_per_run, plan.count))
    if _is_small_model(budget) and runs_on_cpus >= 2 * parallel_runs:
        advice += (
            f"; gpus_per_worker=0 trains {runs_on_cpus} runs at once on the CPUs, which may be "
            "faster for an MLP or a linear model"
        )
    if 0 < share < 1:
        division = f"{round(1 / share)} workers share each GPU"
    else:
        division = f"{share:g} per worker"
    description = (
        f"GPUs: {_count_gpus(nodes)}, {division}, so up to {parallel_runs} runs at a time{advice}"
    )
    return GpuPlan(share, parallel_runs, description)


def max_workers_per_gpu(model_bytes: int, gpu_bytes: float, by_cpus: float) -> int:
    """Return how many workers "auto" puts on a GPU whose CPUs suffice for `by_cpus` of them."""
    if not 0 < model_bytes <= SMALL_MODEL_BYTES:
        return 1
    return max(1, int(min(MAX_WORKERS_PER_GPU, gpu_bytes // WORKER_GPU_BYTES, by_cpus)))


def _is_small_model(budget: MemoryBudget | None) -> bool:
    return budget is not None and 0 < budget.model_bytes <= SMALL_MODEL_BYTES


def _runs_in_memory(plan: Plan, budget: MemoryBudget | None) -> float:
    """Return how many runs fit into this machine's free memory at once.

    The result is infinite if the sweep runs on a cluster, or if there is no memory estimate.
    """
    if budget and plan.address == "local":
        return budget.local_limit()
    return math.inf


def _automatic_share(
    plan: Plan,
    nodes: Sequence[capacity.Machine],
    budget: MemoryBudget | None,
    default_share: float,
    runs_in_memory: float,
) -> tuple[float, str]:
    """Return the share for "auto", and the advice that is appended to the plan's description.

    The share is `default_share`, unless the model is small and more workers can use each GPU.
    """
    if budget is None or not _is_small_model(budget):
        advice = "; if several runs fit into a GPU's memory, set gpus_per_worker=0.5 or less"
        return default_share, advice
    workers_per_gpu = _workers_per_gpu(plan, nodes, budget, runs_in_memory)
    # `gpu_share` takes the text of a fraction, and rounds it down to Ray's resolution of 0.0001.
    small_model_share = gpu_share(str(1 / workers_per_gpu))
    if small_model_share >= default_share:
        return default_share, ""
    if has_exclusive_gpu(plan.address):
        return default_share, "; a GPU in the compute mode EXCLUSIVE_PROCESS is not shared"
    return small_model_share, "; the model is small; gpus_per_worker=1 turns sharing off"


def _workers_per_gpu(
    plan: Plan, nodes: Sequence[capacity.Machine], budget: MemoryBudget, runs_in_memory: float
) -> int:
    """Return how many workers of a small model share a GPU.

    The number is limited by the GPU's memory, the CPUs beside it, and the sweep's remaining work.
    """
    widest_run = plan.widest
    gpu_bytes = smallest_gpu_memory(plan.address)

    # Ray fills one GPU before the next. If a GPU had room for more workers than the CPUs can run or
    # the sweep needs, the workers would gather on the first GPUs and leave the others idle.
    # `cpus` is the number of CPUs that one worker reserves.
    by_cpus = min(node.cpus // widest_run.cpus // node.gpus for node in nodes if node.gpus)
    if plan.request.until is None:  # Without `--until`, the number of runs is known in advance.
        completed_runs = len(plan.done & plan.run_ids)
        num_runs: float = min(runs_in_memory, plan.count - completed_runs)
    else:
        num_runs = runs_in_memory
    num_workers = num_runs * len(widest_run.blocks())
    by_demand = num_workers / _count_gpus(nodes)

    # Demand is rounded up: five workers on two GPUs need room for three workers on each.
    limit = max_workers_per_gpu(budget.model_bytes, gpu_bytes, by_cpus)
    return max(1, math.ceil(min(limit, by_demand)))


def _count_gpus(nodes: Sequence[capacity.Machine]) -> int:
    return sum(int(node.gpus) for node in nodes)
