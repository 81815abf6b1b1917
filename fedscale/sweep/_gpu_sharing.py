"""Decide how many workers share a GPU under `gpus_per_worker=auto`, for sweeps and dry runs.

A worker is a process that simulates some of a run's clients, and `run.blocks()` has one range of
clients per worker. A share is the number of GPUs that a worker reserves from Ray, such as 0.25 if
four workers share one. `plan` lists the sweep's runs, and `plan.widest` is the one with the most
workers.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

from fedscale import machine
from fedscale.config import gpu_share
from fedscale.placement import capacity
from fedscale.sweep.memory_budget import MemoryBudget
from fedscale.sweep.plan import Plan

SMALL_MODEL_BYTES = 256 * 2**20
"""Workers share a GPU if their models, gradients and client state take at most this much."""
WORKER_GPU_BYTES = 3 * 10**9
"""GPU memory allowed for a sharing worker's CUDA context, cached inputs and activations."""
MAX_WORKERS_PER_GPU = 8
"""Workers take turns on a GPU, so their number is limited even if more would fit."""
UNKNOWN_GPU_BYTES = 15 * 10**9
"""The assumed memory of a cluster's GPUs, which Ray does not report: that of a T4."""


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
    run = plan.widest
    workers_per_run = len(run.blocks())
    # This is the requested share, or for "auto" the largest with which the run fits. It is 0 for a
    # run on CPUs.
    share = capacity.check_fit(run, nodes)
    run_limit = math.inf
    if budget and plan.address == "local":
        # Only this many runs fit into the machine's free memory.
        run_limit = budget.local_limit()

    advice = ""
    # `gpu_share` parses a value of `gpus_per_worker`: "auto" gives -1, and a fraction is rounded
    # down to a share that Ray can reserve.
    is_automatic = share != 0 and gpu_share(run.gpus_per_worker) < 0
    if is_automatic and budget and 0 < budget.model_bytes <= SMALL_MODEL_BYTES:
        workers_per_gpu = _workers_per_gpu(plan, nodes, run_limit)
        smaller_share = gpu_share(str(1 / workers_per_gpu))
        if smaller_share < share:
            share = smaller_share
            advice = "; the model is small; gpus_per_worker=1 turns sharing off"
    elif is_automatic:
        advice = "; if several runs fit into a GPU's memory, set gpus_per_worker=0.5 or less"

    fitting_workers = capacity.count_fitting_workers(nodes, run.cpus, share)
    parallel_runs = int(min(run_limit, fitting_workers // workers_per_run))
    if not share:  # The sweep uses no GPU.
        return GpuPlan(share, parallel_runs, description="")
    if 0 < share < 1:
        division = f"{round(1 / share)} workers share each GPU"
    else:
        division = f"{share:g} per worker"
    description = (
        f"GPUs: {_count_gpus(nodes)}, {division}, so up to {parallel_runs} runs at a time{advice}"
    )
    return GpuPlan(share, parallel_runs, description)


def _workers_per_gpu(plan: Plan, nodes: Sequence[capacity.Machine], run_limit: float) -> int:
    """Return how many workers of a small model share a GPU, with at most `run_limit` runs."""
    run = plan.widest
    gpu_bytes = UNKNOWN_GPU_BYTES
    if plan.address == "local":
        gpu_bytes = machine.gpu_memory() or UNKNOWN_GPU_BYTES
    by_memory = gpu_bytes // WORKER_GPU_BYTES

    # Ray fills one GPU before the next. Room for more workers per GPU than the CPUs can run, or
    # than the sweep needs, would therefore leave some GPUs idle.
    by_cpus = min(node.cpus // run.cpus // node.gpus for node in nodes if node.gpus)
    num_runs = run_limit
    if plan.request.until is None:  # `--until` may add any number of runs.
        unfinished_runs = plan.count - len(plan.done & plan.run_ids)
        num_runs = min(run_limit, unfinished_runs)
    by_demand = num_runs * len(run.blocks()) / _count_gpus(nodes)
    return max(1, math.ceil(min(MAX_WORKERS_PER_GPU, by_memory, by_cpus, by_demand)))


def _count_gpus(nodes: Sequence[capacity.Machine]) -> int:
    return sum(int(node.gpus) for node in nodes)
