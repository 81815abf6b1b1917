"""Ask PyTorch about the GPUs of a cluster's nodes.

Ray counts GPUs without PyTorch, and does not report their memory or compute mode. A local session
gets only the usable GPUs, but a cluster's resources were declared when its nodes started.
"""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress

from fedscale.cluster.node_check import on_node
from fedscale.core import machine
from fedscale.core.part import ConfigError

PROBE_TIMEOUT_S = 120.0
"""The time that a node has to import PyTorch and describe its GPUs."""


class UnusableGpuError(ConfigError):
    """A worker has reserved a GPU that PyTorch cannot use."""


def require_device(device: str) -> None:
    """Raise UnusableGpuError if `device` is a GPU, but this process cannot train on one."""
    if device == "cpu":
        return
    problem = machine.diagnose_gpus()
    if not problem and machine.local_gpus():
        return
    problem = problem or "PyTorch finds no CUDA device; check the node with nvidia-smi"
    raise UnusableGpuError(
        f"node {socket.gethostname()} cannot use its GPU: {problem} "
        "(or set gpus_per_worker=0 to train on CPUs)"
    )


def smallest_gpu_memory(address: str) -> int:
    """Return the bytes of memory of the running nodes' smallest GPU, or 0 if it is unknown."""
    return min(_ask_gpu_nodes(address, _gpu_memory), default=0)


def has_exclusive_gpu(address: str) -> bool:
    """Return whether a running node has a GPU that admits only one process at a time."""
    return any(_ask_gpu_nodes(address, _has_exclusive_gpu))


def _ask_gpu_nodes[Answer](address: str, question: Callable[[], Answer]) -> list[Answer]:
    """Call a function on each running node with a GPU; return the answers that arrive in time."""
    if address == "local":
        return [question()]
    import ray

    requests = [
        on_node(node["NodeID"], question).remote()
        for node in ray.nodes()
        if node["Alive"] and node["Resources"].get("GPU")
    ]
    finished, _ = ray.wait(requests, num_returns=len(requests), timeout=PROBE_TIMEOUT_S)
    answers: list[Answer] = []
    for request in finished:
        with suppress(ray.exceptions.RayError):  # The node may have been preempted.
            answers.append(ray.get(request))
    return answers


def _gpu_memory() -> int:
    return machine.gpu_memory()


def _has_exclusive_gpu() -> bool:
    return machine.has_exclusive_gpu()
