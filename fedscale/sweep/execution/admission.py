"""Check that a sweep fits on its machine or cluster, and choose the GPUs of each worker.

`TuneRunner` calls these functions before it starts any trial. The first three need no Ray session.
"""

from __future__ import annotations

import math
from functools import partial
from typing import TYPE_CHECKING, Any

from rich.console import Console

from fedscale.cluster import capacity, local, sessions
from fedscale.config import ConfigError, gpu_share
from fedscale.store import activity
from fedscale.store.io import files
from fedscale.sweep.estimates import duration
from fedscale.sweep.estimates.memory_budget import MemoryBudget
from fedscale.sweep.estimates.schedule import Wave
from fedscale.sweep.execution.gpu_sharing import plan_gpus
from fedscale.sweep.planning.plan import Plan

if TYPE_CHECKING:
    from fedscale.engine.problems import Problem


def estimate_memory(
    plan: Plan, problems: dict[tuple[Any, ...], Problem], console: Console
) -> MemoryBudget | None:
    """Estimate the RAM that the sweep's runs need; return None if the estimate fails.

    Without a cluster, raise ConfigError if a run needs more RAM than this machine has.
    """
    from fedscale.engine.problems import problem_key

    try:
        budget = MemoryBudget.estimate(plan.every, lambda run: problems[problem_key(run)])
    except ConfigError:
        raise
    except Exception as error:  # one broken run must not keep the others from starting
        console.print(f"memory could not be estimated: {files.describe_error(error)}")
        return None
    if plan.address == "local":
        budget.check_local()
    return budget


def print_machine_notes(address: str, console: Console) -> None:
    """Mention a cluster that the sweep does not use, and a lack of disk space."""
    disk_warning = local.disk_space_warning() if address == "local" else ""
    for note in (sessions.unused_cluster_hint(address), disk_warning):
        if note:
            console.print(note, highlight=False)


def warn_of_small_disk(plan: Plan, remaining_trials: int, console: Console) -> None:
    """Warn if the results of the unfinished runs and search trials will not fit on their disk."""
    from fedscale.sweep.estimates import storage

    work = [Wave(run, 1) for run, _ in plan.grid]
    if remaining_trials:
        examples = plan.space.examples() if plan.space else plan.every
        runs_per_example = math.ceil(remaining_trials * len(plan.request.seeds) / len(examples))
        work += [Wave(run, runs_per_example) for run in examples]
    for line in storage.warnings(work, plan.folder):
        console.print(line, highlight=False)


def admit(plan: Plan, budget: MemoryBudget | None, console: Console) -> float:
    """Wait until the cluster has room for the run with the most workers.

    Return the GPUs, or the fraction of one, that each worker is to reserve.
    """
    _check_shared(plan, capacity.max_node_count(plan.address))
    largest_run = plan.widest
    _warn_of_idle_nodes(plan, console)
    fitting_share = capacity.admit(largest_run, plan.address, partial(announce_wait, console))
    _print_gpu_rounding(plan, console)
    if not fitting_share:  # The runs use no GPU.
        return fitting_share
    return _share_gpus(plan, budget, console)


def announce_wait(console: Console, line: str) -> None:
    """Print why the sweep waits for nodes, and store that for `fedscale watch`."""
    console.print(line, highlight=False)
    activity.report("waiting", line)


def _warn_of_idle_nodes(plan: Plan, console: Console) -> None:
    """Warn if a run needs several of an autoscaler's nodes, which may not all be granted."""
    rented_nodes = capacity.autoscaler_nodes(plan.address)
    if not rented_nodes:
        return
    run = plan.widest
    share = capacity.check_fit(run, capacity.possible_nodes(plan.address))
    per_node = max(capacity.count_fitting_workers([node], run.cpus, share) for node in rented_nodes)
    if 0 < per_node < len(run.blocks()):
        console.print(
            f"warning: each run needs {math.ceil(len(run.blocks()) / per_node)} nodes at once, so "
            "nodes that do not complete such a group stay idle and are billed, and one preemption "
            f"stops the whole group; with --workers {per_node}, every started node trains",
            highlight=False,
        )


def _check_shared(plan: Plan, nodes: int) -> None:
    """Raise ConfigError if other cluster nodes may be unable to write to the results folder."""
    if nodes > 1 and "://" not in plan.request.results and not plan.request.shared_path:
        raise ConfigError(
            f"results={files.display_path(plan.request.results)}: this folder is local to one "
            f"machine, but the cluster may have {nodes} nodes; use a URI (s3://…, gs://…) that all "
            "nodes can write to, or add --shared-path if they share the disk"
        )


def _print_gpu_rounding(plan: Plan, console: Console) -> None:
    """Tell the user if the requested `gpus_per_worker` is not a share that can be reserved."""
    requested = plan.base.gpus_per_worker
    rounded = gpu_share(requested)
    is_automatic = rounded < 0  # The setting "auto" gives -1.
    if not is_automatic and rounded != float(requested):
        console.print(
            f"gpus_per_worker={requested}: rounded to {rounded:g}, so that a "
            "whole number of workers fills each GPU"
        )


def _share_gpus(plan: Plan, budget: MemoryBudget | None, console: Console) -> float:
    """Print and return the final GPUs per worker, which may be fewer for a small model."""
    # The possible nodes are the running ones and those that the autoscaler may add.
    gpus = plan_gpus(plan, capacity.possible_nodes(plan.address), budget)
    console.print(gpus.description, highlight=False)
    # If this machine has GPUs, the expected duration depends on how they are shared, so it is
    # printed only now. On other machines, it has been printed earlier.
    if plan.grid and sessions.local_gpus():
        for line in duration.expected(plan, gpus.parallel_runs):
            console.print(line)
    return gpus.share
