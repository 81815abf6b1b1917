"""Estimate a run's GPU memory, and how many runs share the GPU that `rates` assumes."""

from __future__ import annotations

from collections.abc import Sequence

from rich.filesize import decimal

from fedscale.config import RunConfig, gpu_share
from fedscale.engine.footprint import PROCESS_BYTES, dense_reason, footprint
from fedscale.sweep.estimates import model_cost, rates, state_sizes
from fedscale.sweep.estimates.sample_counts import split_size
from fedscale.sweep.execution.gpu_sharing import max_workers_per_gpu

_MODEL_COPIES = 5
"""The received and the trained model, its gradient, and two states of the optimizer."""


def describe(runs: Sequence[RunConfig], num_runs: int) -> str:
    """Return a line on the largest of some runs, whose models' costs must be known."""
    largest = max(runs, key=_needed_bytes)
    needed_bytes = _needed_bytes(largest)
    line = f"estimated GPU memory: {decimal(needed_bytes)} per worker"
    input_bytes = _input_bytes(largest)
    if input_bytes > needed_bytes / 10:
        line += f", and {decimal(input_bytes)} for cached inputs if they fit"
    gpu = f"a GPU with {rates.GPU_BYTES / 1e9:g} GB and {rates.CORES_PER_GPU} CPU cores"
    num_workers = len(largest.blocks())
    workers_per_gpu = min(*map(_workers_per_gpu, runs), num_runs * num_workers)
    runs_per_gpu = workers_per_gpu // num_workers
    if runs_per_gpu > 1:
        line += f"; {runs_per_gpu} runs will share {gpu}"
    else:
        line += f"; runs will not share {gpu}"
    if needed_bytes * workers_per_gpu > rates.GPU_BYTES:
        line += "; a whole batch does not fit there, so it will be processed in parts"
    return line


def _needed_bytes(run: RunConfig) -> int:
    """Return the memory for training one client's batch in float32."""
    cost = model_cost.of(run)
    assert cost is not None
    batch_size = run.local.batch_size if run.trains else 0
    weight_bytes = cost.frozen_bytes + _MODEL_COPIES * cost.client_bytes
    return round(rates.GPU_CONTEXT_BYTES + weight_bytes + batch_size * cost.activation_bytes)


def _input_bytes(run: RunConfig) -> int:
    cost = model_cost.of(run)
    assert cost is not None
    is_bfloat16 = run.precision == "bfloat16" or (run.precision == "auto" and run.backbone.frozen)
    return round(cost.input_bytes * split_size(run, train=True) / (2 if is_bfloat16 else 1))


def _workers_per_gpu(run: RunConfig) -> int:
    share = gpu_share(run.gpus_per_worker)
    if share > 0:  # The user has stated it.
        return max(1, min(round(1 / share), rates.CORES_PER_GPU // run.cpus))
    cost = model_cost.of(run)
    sizes = state_sizes.of(run)
    assert cost is not None and sizes is not None
    memory = footprint(run, sizes, bool(dense_reason(run)), weights=cost.frozen_bytes)
    model_bytes = memory.worker_bytes - PROCESS_BYTES
    return max_workers_per_gpu(model_bytes, rates.GPU_BYTES, rates.CORES_PER_GPU // run.cpus)
