"""Ask PyTorch about the GPUs of a cluster's nodes.

Ray counts GPUs without PyTorch, and does not report their memory. A local session gets only the
usable GPUs, but a cluster's resources were declared when its nodes started.
"""

from __future__ import annotations

import socket
from contextlib import suppress

from fedscale.cluster.node_check import on_node
from fedscale.core import machine
from fedscale.core.part import ConfigError

PROBE_TIMEOUT_S = 120.0
"""The time that a node has to import PyTorch and report its GPUs' memory."""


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


def cluster_gpu_memory() -> int:
    """Return the bytes of memory of the running nodes' smallest GPU, or 0 if it is unknown."""
    import ray

    requests = [
        on_node(node["NodeID"], _gpu_memory).remote()
        for node in ray.nodes()
        if node["Alive"] and node["Resources"].get("GPU")
    ]
    answers, _ = ray.wait(requests, num_returns=len(requests), timeout=PROBE_TIMEOUT_S)
    sizes: list[int] = []
    for answer in answers:
        with suppress(ray.exceptions.RayError):  # The node may have been preempted.
            sizes.append(ray.get(answer))
    return min(sizes, default=0)


def _gpu_memory() -> int:
    return machine.gpu_memory()
