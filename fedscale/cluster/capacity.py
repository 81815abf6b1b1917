"""Check that a run's workers fit on a cluster, and wait for the autoscaler if necessary.

Cluster totals are not enough, because a worker cannot span nodes and a GPU fraction cannot span
GPUs: 4 workers with 2 CPUs do not fit on 8 single-CPU nodes. Ray would wait forever for such a
request, so placement is checked first and every wait has a timeout.

`admit` and `admit_memory` do the checking and waiting. They are followed by the arithmetic of
fitting workers on nodes, and then by the functions that list a cluster's nodes.

A worker is a Ray process that simulates a range of clients. Only Ray's settings `min_workers` and
`max_workers` use the word differently: they count nodes. `share` is the number of GPUs per worker,
which is often a fraction.
"""

from __future__ import annotations

import json
import os
import sys
import time
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from rich.filesize import decimal

from fedscale.cluster.gpus import has_exclusive_gpu
from fedscale.config import ConfigError, RunConfig, gpu_share

GROWTH_S = 1200.0
"""Timeout in seconds for the replacement of a node that a single run has lost."""
_CAPACITY_S = 2 * 3600.0
"""Timeout in seconds for a run's first nodes.

Spot instances can be unavailable for long. The wait is still limited, because the autoscaler keeps
replacing paid instances whose setup fails.
"""
_REMINDER_S = 600.0
"""Seconds between the messages during that wait."""
_PLACEMENT_S = 15.0
"""Seconds after which a placement group that is still pending must be waiting for other jobs."""
JOIN_S = 180.0
"""Timeout in seconds for the cluster's `min_workers` nodes to join."""


@dataclass(frozen=True)
class Machine:
    """The CPUs, GPUs and memory (in bytes) of one node in a Ray cluster.

    Two nodes compare equal if their CPU and GPU counts match. Memory is ignored because the
    autoscaler's configuration does not state it.
    """

    cpus: float
    gpus: float = 0.0
    memory: float = field(default=0.0, compare=False)
    object_store: float = field(default=0.0, compare=False)
    _id: str = field(default="", compare=False, repr=False)
    """Ray's ID of a running node."""
    _name: str = field(default="", compare=False, repr=False)


def _tell(line: str) -> None:
    print(line, file=sys.stderr)


def admit(
    config: RunConfig,
    address: str = "local",
    tell: Callable[[str], Any] = _tell,
    growth_s: float = _CAPACITY_S,
    join_s: float = JOIN_S,
) -> float:
    """Wait until the Ray cluster has enough nodes for a run; return the GPUs per worker.

    A cluster started with `ray up` is given time to autoscale. Any other cluster must already be
    large enough.

    Args:
        config: The configuration of the run.
        address: The resolved cluster address.
        tell: Called with a message before each wait.
        growth_s: Timeout in seconds for scaling up.
        join_s: Timeout in seconds for the `min_workers` nodes to join.

    Raises:
        ConfigError: The run does not fit, or the nodes did not start in time.
    """
    node_types, _ = _autoscaler_limits(address)
    # First wait for the nodes that the cluster always has: the head node and the `min_workers`.
    num_required_nodes = 1 + sum(node_type.get("min_workers", 0) for node_type in node_types)
    deadline = time.monotonic() + join_s
    if len(live_nodes()) < num_required_nodes:
        tell(f"waiting for {num_required_nodes} machines, at most {join_s:.0f} s ...")
    while len(live_nodes()) < num_required_nodes and time.monotonic() < deadline:
        time.sleep(min(1.0, join_s))

    # The run must fit on the fully grown cluster. If it does not fit yet, make the cluster grow.
    running_nodes = live_nodes()
    share = check_fit(config, possible_nodes(address))
    workers = len(config.blocks())
    if count_fitting_workers(running_nodes, config.cpus, share) < workers:
        _grow(config.cpus, share, workers, growth_s, tell)
    check_sharing(config, share, possible_nodes(address), address)
    return share


def check_sharing(config: RunConfig, share: float, nodes: Sequence[Machine], address: str) -> None:
    """Raise a ConfigError if `gpus_per_worker=auto` would put workers on one exclusive GPU."""
    if config.gpus_per_worker == "auto" and 0 < share < 1 and has_exclusive_gpu(address):
        num_gpus = sum(int(node.gpus) for node in nodes)
        raise ConfigError(
            f"workers={len(config.blocks())}: the workers would share a GPU, but its compute mode "
            f"EXCLUSIVE_PROCESS admits only one process; use workers={num_gpus}, or set "
            f"gpus_per_worker={share:g} if NVIDIA's Multi-Process Service (MPS) shares the GPU"
        )


def admit_memory(
    config: RunConfig,
    address: str,
    share: float,
    needed: int,
    require: Callable[[int, int, str], None],
    tell: Callable[[str], Any] = _tell,
) -> int:
    """Check that the cluster has enough RAM for a run; return the bytes to reserve per worker.

    This waits for the autoscaler if more nodes are needed. Call `admit` first to check CPUs and
    GPUs.

    Args:
        config: The run with the most workers.
        address: The resolved cluster address.
        share: GPUs per worker.
        needed: Estimated bytes per worker.
        require: Called with (needed, available, resource name); raises if that does not suffice.
        tell: Called with a message before waiting for the autoscaler.
    """
    live = live_nodes()
    workers = len(config.blocks())
    # The autoscaler's configuration does not state memory. A node that has not started is therefore
    # represented by a live one with the same CPUs and GPUs, or left out if there is none.
    nodes = list(live)
    for future_node in _nodes_not_started(address, live):
        if future_node in live:
            nodes.append(live[live.index(future_node)])

    # The run may use the memory of Ray's object store too, but Ray does not let it reserve that.
    # The check thus includes the object store, and the reservation does not.
    nodes_with_object_store = [
        replace(node, memory=node.memory + node.object_store) for node in nodes
    ]
    available_bytes = max_worker_memory(nodes_with_object_store, workers, config.cpus, share)
    require(needed, available_bytes, "memory per worker")
    reserved_bytes = min(needed, max_worker_memory(nodes, workers, config.cpus, share))
    if count_fitting_workers(live, config.cpus, share, reserved_bytes) < workers:
        _grow(config.cpus, share, workers, _CAPACITY_S, tell, reserved_bytes)
    return reserved_bytes


def _grow(
    cpus: int,
    share: float,
    workers: int,
    growth_s: float,
    tell: Callable[[str], Any],
    memory_bytes: int = 0,
) -> None:
    """Ask Ray's autoscaler for enough nodes for a run's workers; wait up to `growth_s` seconds.

    The placement group only tells the autoscaler what is needed. The wait ends when the nodes are
    there, even if other jobs occupy them and the group cannot be placed yet.
    """
    from ray.util import placement_group, remove_placement_group

    group = placement_group([worker_bundle(cpus, share, memory_bytes)] * workers)
    shortage = describe_shortage(live_nodes(), cpus, share, workers, memory_bytes)
    waiting = f"waiting for the cluster to grow, at most {growth_s / 3600:.2g} hours"
    tell(f"{waiting}: {shortage}")
    deadline = time.monotonic() + growth_s
    next_reminder = time.monotonic() + _REMINDER_S
    try:
        while count_fitting_workers(nodes := live_nodes(), cpus, share, memory_bytes) < workers:
            earlier_shortage = shortage
            shortage = describe_shortage(nodes, cpus, share, workers, memory_bytes)
            if time.monotonic() > deadline:
                raise ConfigError(
                    f"workers={workers}: a run could not be placed within {growth_s:.0f} s on the "
                    f"cluster, because {shortage}; run `ray status` on the head node to see why no "
                    "more nodes started"
                )
            if shortage != earlier_shortage or time.monotonic() > next_reminder:
                next_reminder = time.monotonic() + _REMINDER_S
                tell(
                    f"still waiting: {shortage}; `ray status` on the head node shows whether "
                    "nodes lack quota or spot capacity, or fail in their setup"
                )
            time.sleep(0.5)
        # Ray is placing the group on the new nodes now. If the group is removed meanwhile, Ray can
        # keep its resources reserved, and no worker would ever start on those nodes.
        group.wait(_PLACEMENT_S)
    finally:
        remove_placement_group(group)


def describe_shortage(
    nodes: Sequence[Machine], cpus: int, share: float, workers: int, memory_bytes: int = 0
) -> str:
    """Say what a run that does not fit on `nodes` needs, and which options would let it start."""
    resources = f"{cpus} CPUs and {share:g} GPU" if share else f"{cpus} CPUs"
    if memory_bytes:
        resources += f" ({decimal(memory_bytes)} of memory)"
    need = f"{workers} workers at once, each" if workers > 1 else "a worker"
    text = f"a run needs {need} with {resources}, and the nodes have {describe_nodes(nodes)}"

    options = []
    if num_fitting := count_fitting_workers(nodes, cpus, share, memory_bytes):
        options.append(f"--workers {num_fitting}")
    smaller_share = largest_share(nodes, workers)
    fits_if_shared = count_fitting_workers(nodes, cpus, smaller_share, memory_bytes) >= workers
    if 0 < smaller_share < share and fits_if_shared:
        options.append(f"gpus_per_worker={smaller_share:g}")
    if not options:
        return text
    return f"{text}, which stay idle meanwhile; with {' or '.join(options)}, a run would start now"


def worker_bundle(cpus: int, share: float, memory: int = 0) -> dict[str, float]:
    """Return one worker's Ray resource request: CPUs, GPUs (`share`) and memory, omitting zeros."""
    amounts = {"CPU": cpus, "GPU": share, "memory": memory}
    return {name: float(amount) for name, amount in amounts.items() if amount}


def check_fit(config: RunConfig, machines: Sequence[Machine]) -> float:
    """Check that all workers of a run fit on `machines`; return the GPUs per worker.

    Raises:
        ConfigError: The workers do not fit. The message suggests settings that would.
    """
    workers = len(config.blocks())  # `blocks` returns each worker's range of clients.
    cpus = config.cpus
    max_share = largest_share(machines, workers)
    requested_gpus = gpu_share(config.gpus_per_worker)  # It returns a negative number for "auto".
    share = max_share if requested_gpus < 0 else requested_gpus

    # Check the GPUs alone first, by counting with 0 CPUs per worker.
    if share and (fitting_workers := count_fitting_workers(machines, 0, share)) < workers:
        gpus = sum(machine.gpus for machine in machines)
        raise ConfigError(
            f"gpus_per_worker={config.gpus_per_worker}: {workers} worker(s) with {share:g} GPU "
            f"each need more than the {gpus:g} GPUs available; only {fitting_workers} would fit, "
            f"so use fewer workers or set gpus_per_worker={max_share:g}"
        )

    # The GPUs suffice, so any remaining shortage is one of CPUs.
    num_fitting = count_fitting_workers(machines, cpus, share)
    if num_fitting < workers:
        # Suggest fewer workers or, if not even one fits, the most CPUs that a suitable node has.
        most_cpus = max((int(node.cpus) for node in machines if node.gpus >= share), default=0)
        largest_fitting_setting = (
            f"workers={num_fitting}" if num_fitting else f"cpus_per_worker={most_cpus}"
        )
        worker_resources = f"{cpus} CPUs and {share:g} GPU" if share else f"{cpus} CPUs"
        raise ConfigError(
            f"workers={workers}: with cpus_per_worker={cpus} each worker needs {worker_resources} "
            f"on one machine, but the machines have {describe_nodes(machines)}; use at most "
            f"{largest_fitting_setting}"
        )
    return share


def largest_share(machines: Sequence[Machine], workers: int) -> float:
    """Return the largest fraction of a GPU that each of `workers` workers can reserve.

    For example, 8 workers on 2 GPUs get 0.25 each. The result is rounded down to four decimals, and
    is 0 if there are no GPUs.
    """
    gpus = sum(int(machine.gpus) for machine in machines)
    if not gpus or not workers:
        return 0.0
    workers_per_gpu = (workers + gpus - 1) // gpus
    return int(1e4 / workers_per_gpu) / 1e4


def count_fitting_workers(
    machines: Sequence[Machine], cpus: int, share: float, memory: int = 0
) -> int:
    """Return how many worker processes can run on `machines` at the same time.

    Each worker needs `cpus` CPUs, `share` GPUs (possibly a fraction) and `memory` bytes of RAM. A
    resource of which it needs 0 sets no limit.
    """
    count = 0
    for machine in machines:
        # Each resource limits the number of workers on this machine, and the lowest limit applies.
        unlimited = 10**9  # Unlike infinity, this converts to an integer.
        limit = min(machine.cpus, unlimited) // cpus if cpus else unlimited
        if 0 < share < 1:
            # A worker cannot span two GPUs. The margin lets 3 workers fit with a share of 0.3334.
            workers_per_gpu = int(1 / share + 1e-2)
            limit = min(limit, int(machine.gpus) * workers_per_gpu)
        elif share:
            limit = min(limit, machine.gpus // share)
        if memory:
            limit = min(limit, machine.memory // memory)
        count += int(limit)
    return count


def max_worker_memory(machines: Sequence[Machine], workers: int, cpus: int, share: float) -> int:
    """Return the largest amount of RAM, in bytes, that every worker can reserve on `machines`.

    Each of the `workers` processes also needs `cpus` CPUs and `share` GPUs. Return 0 if the
    machines have too few of those.
    """
    # A machine has room for an n-th worker if every worker reserves at most 1/n of its memory.
    # Every place on every machine thus has a bound. For example, machines with 12 and 8 GB give 12,
    # 6, 4, … and 8, 4, …. Three workers take the three best places, 12, 8 and 6, so each can
    # reserve 6 GB.
    bounds_in_bytes = []
    for machine in machines:
        capacity = min(workers, count_fitting_workers([machine], cpus, share))
        bounds_in_bytes += [int(machine.memory // count) for count in range(1, capacity + 1)]
    bounds_in_bytes.sort()
    return bounds_in_bytes[-workers] if len(bounds_in_bytes) >= workers else 0


def describe_nodes(machines: Sequence[Machine]) -> str:
    """Describe nodes for an error message, such as "2 × 4 CPUs + 1 GPUs"."""
    node_types = Counter(machine for machine in machines if machine.cpus or machine.gpus)
    descriptions = []
    for machine, count in node_types.most_common(4):
        gpus = f" + {machine.gpus:g} GPUs" if machine.gpus else ""
        descriptions.append(f"{count} × {machine.cpus:g} CPUs{gpus}")
    return ", ".join(descriptions) or "no CPUs"


def live_nodes() -> list[Machine]:
    """Return the CPUs, GPUs and memory of each running node in the connected Ray cluster."""
    import ray

    return [
        Machine(
            cpus=node["Resources"].get("CPU", 0.0),
            gpus=node["Resources"].get("GPU", 0.0),
            memory=node["Resources"].get("memory", 0.0),
            object_store=node["Resources"].get("object_store_memory", 0.0),
            _id=node["NodeID"],
            _name=f"{node['NodeManagerHostname']} ({node['NodeManagerAddress']})",
        )
        for node in ray.nodes()
        if node["Alive"]
    ]


def autoscaler_nodes(address: str) -> list[Machine]:
    """Return the worker nodes that the `ray up` autoscaler may start.

    They are read from the autoscaler's configuration on the head node. A node type that declares no
    resources counts as 0 CPUs.
    """
    node_types, max_workers = _autoscaler_limits(address)
    machines = []
    for node_type in node_types:
        resources = node_type.get("resources", {})
        for _ in range(node_type.get("max_workers", 0)):
            machines.append(Machine(resources.get("CPU", 0), resources.get("GPU", 0)))
    # The cluster's own limit may be lower than the sum of the types', so keep the largest nodes.
    machines.sort(key=lambda machine: (-machine.gpus, -machine.cpus))
    return machines[:max_workers]


def _autoscaler_limits(address: str) -> tuple[list[dict[str, Any]], int]:
    """Return the node types and the largest number of worker nodes of a `ray up` cluster."""
    path = Path(os.path.expanduser("~"), "ray_bootstrap_config.yaml")
    if address == "local" or not path.is_file():
        return [], 0
    try:
        content = json.loads(path.read_text())  # `ray up` writes JSON, despite the file's suffix.
        return list(content["available_node_types"].values()), content["max_workers"]
    except ValueError, KeyError:  # not written by `ray up`
        return [], 0


def _nodes_not_started(address: str, live: Sequence[Machine]) -> list[Machine]:
    """Return the nodes that the autoscaler may still start in addition to the `live` ones."""
    # Nodes with the same CPUs and GPUs compare equal, so this subtracts the counts by node type.
    remaining = Counter(autoscaler_nodes(address)) - Counter(live)
    return list(remaining.elements())


def possible_nodes(address: str) -> list[Machine]:
    """Return the running nodes and those that the autoscaler may add."""
    live = live_nodes()
    return [*live, *_nodes_not_started(address, live)]


def max_node_count(address: str) -> int:
    """Return the largest number of nodes that the connected cluster has or can scale to."""
    return max(len(live_nodes()), 1 + len(autoscaler_nodes(address)))  # 1 is the head node.
