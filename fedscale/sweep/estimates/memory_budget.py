"""Estimate the memory of a sweep's runs, and how many of them fit on this machine at once.

Before a sweep starts, the budget limits its parallel runs, or sets the memory that each worker
reserves on a cluster.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import TYPE_CHECKING

from rich.filesize import decimal

from fedscale.cluster.unattended import no_breakpoints
from fedscale.config import RunConfig
from fedscale.core import machine
from fedscale.sweep.output.counting import counted

if TYPE_CHECKING:
    from fedscale.engine.footprint import MemoryEstimate
    from fedscale.engine.problems import Problem

ORCHESTRATOR_BYTES = 300 * 2**20
"""Allowance for the process that coordinates a run's Ray workers."""


def _without_seed(run: RunConfig) -> list[object]:
    return [getattr(run, name) for name in RunConfig.model_fields if name != "seed"]


@dataclass(frozen=True)
class MemoryBudget:
    """The memory to set aside for each run of a sweep.

    Attributes:
        largest: The estimate of the run that needs the most memory.
        run_bytes: The most that any run needs, including its orchestrator.
        worker_bytes: The most that any worker needs, including its share of the data.
        disk_bytes: The most temporary disk space that any run needs.
        model_bytes: The most that any worker needs for models, gradients and client state.
    """

    largest: MemoryEstimate
    run_bytes: int
    worker_bytes: int
    disk_bytes: int
    model_bytes: int = 0

    @classmethod
    def estimate(
        cls, runs: Sequence[RunConfig], load: Callable[[RunConfig], Problem]
    ) -> MemoryBudget:
        """Estimate the memory use of each run and return a budget that suffices for any of them.

        `load` is a function that returns a run's dataset and pretrained weights.
        """
        from fedscale.engine import memory
        from fedscale.engine.footprint import PROCESS_BYTES

        estimates = []
        run_bytes = []
        worker_bytes = []
        # A grid lists the seeds of a configuration in a row, and they need the same memory.
        distinct_runs = [next(seeds) for _, seeds in groupby(runs, _without_seed)]
        for run in counted(distinct_runs, "estimating memory"):
            with no_breakpoints():  # The estimate calls the hooks that initialize the clients.
                estimate = memory.estimate(run, load(run))
            estimates.append(estimate)
            orchestrator_bytes = ORCHESTRATOR_BYTES if run.uses_ray else 0
            run_bytes.append(estimate.total_bytes + orchestrator_bytes)
            num_workers = len(run.blocks())  # Each worker has one block of clients.
            share_of_total = estimate.total_bytes // num_workers
            worker_bytes.append(max(estimate.worker_bytes, share_of_total))
        # `PROCESS_BYTES` is the fixed part of a worker's estimate: Python, PyTorch and activations.
        return cls(
            largest=max(estimates, key=lambda estimate: estimate.total_bytes),
            run_bytes=max(run_bytes),
            worker_bytes=max(worker_bytes),
            disk_bytes=max(estimate.disk_bytes for estimate in estimates),
            model_bytes=max(estimate.worker_bytes for estimate in estimates) - PROCESS_BYTES,
        )

    def describe(self) -> str:
        """Return a one-line message with the estimated memory use of the sweep's runs."""
        per_run = decimal(self.largest.total_bytes)
        per_worker = decimal(self.largest.worker_bytes)
        text = f"estimated memory: {per_run} per run ({per_worker} per worker)"
        if self.disk_bytes:
            text += f", and {decimal(self.disk_bytes)} of temporary files"
        return text

    def check_local(self) -> None:
        """Raise ConfigError if a run needs more than this machine's total memory."""
        self.largest.require(self.largest.total_bytes, machine.total_memory())

    def local_limit(self, free_bytes: int | None = None) -> int:
        """Return how many runs fit into this machine's free memory at once, but at least 1."""
        free_bytes = free_bytes or machine.free_memory()
        return max(1, free_bytes // self.run_bytes)
