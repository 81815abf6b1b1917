"""Device setup and queries for a worker, which runs on "cpu" or on the GPU assigned by Ray.

A pass is one forward or backward computation over a batch of samples or clients. Its size is scaled
to the worker's share of the GPU's memory.
"""

from __future__ import annotations

import ctypes
import gc
import platform
import sys

import torch

from fedscale.cluster import gpu_software
from fedscale.models import memory, tf32

# The numbers of two parameters of `mallopt`, from glibc's malloc.h
M_TRIM_THRESHOLD = -1
M_MMAP_THRESHOLD = -3

MAX_RETAINED_BLOCK = 2**30
"""Freed memory blocks below this size in bytes are reused instead of returned to the system."""
STATE_SHARE = 0.2
"""The part of a worker's GPU memory that its clients' state may take, and gossip's messages too."""
CONTEXT_BYTES = 5 * 10**8
"""The allowance for a process's CUDA context, which PyTorch's memory limit does not cover."""


def configure_process(device: str = "cpu") -> None:
    """Configure the process to reuse freed memory and to run deterministic float32 convolutions.

    By default, cuDNN uses TF32 (a 10-bit mantissa) and sums in a nondeterministic order. On a GPU,
    the process also avoids the machine's own CUDA software.
    """
    keep_freed_memory()
    if device.startswith("cuda"):
        gpu_software.prepare_process()
    tf32.disable_for_cudnn()
    torch.backends.cudnn.deterministic = True


def keep_freed_memory() -> bool:
    """Make glibc's allocator reuse freed memory, which speeds up repeated training steps.

    By default, glibc returns large blocks to the system, which costs one page fault per 4 KiB at
    every step. The setting applies to the whole process.

    Returns:
        Whether the setting was applied. It has no effect without glibc.
    """
    if platform.libc_ver()[0] != "glibc":
        return False
    mallopt = ctypes.CDLL(None).mallopt
    # Older versions reject an mmap threshold above half a heap, 32 MiB.
    has_set_threshold = mallopt(M_MMAP_THRESHOLD, MAX_RETAINED_BLOCK) or mallopt(
        M_MMAP_THRESHOLD, 2**25
    )
    return bool(has_set_threshold and mallopt(M_TRIM_THRESHOLD, MAX_RETAINED_BLOCK))


def device_name(device: str) -> str:
    """Return the GPU's model name, or "cpu", for recording in the run's results."""
    return torch.cuda.get_device_name(device) if device.startswith("cuda") else device


def reserved_share(device: str) -> float:
    """Return the fraction of its GPU that Ray reserved for this process; 1 outside Ray workers."""
    ray = sys.modules.get("ray")
    if not device.startswith("cuda") or ray is None or not ray.is_initialized():
        return 1.0
    try:
        resources = ray.get_runtime_context().get_assigned_resources()
    except AssertionError:  # Ray raises this in the driver, which has no reservation.
        return 1.0
    return min(1.0, float(resources.get("GPU") or 1))


def memory_scale(device: str) -> float:
    """Return the factor for pass sizes, which depends only on the card and the reserved share."""
    if not device.startswith("cuda"):
        return 1.0
    return memory.scale_for(reserved_share(device) * _total_memory(device))


def state_budget(device: str) -> float:
    """Return the bytes of client state that one store may keep on the device."""
    if not device.startswith("cuda"):
        return 0.0
    return STATE_SHARE * reserved_share(device) * _total_memory(device)


def spare_bytes(device: str) -> float:
    """Return the reserved GPU memory beyond the amount for which the passes are sized.

    On a card with 24 GB, for example, the passes are sized for 14 GB.
    """
    if not device.startswith("cuda"):
        return 0.0
    reserved_bytes = reserved_share(device) * _total_memory(device)
    return reserved_bytes - memory_scale(device) * memory.REFERENCE_BYTES


def _total_memory(device: str) -> int:
    try:
        _, total = torch.cuda.mem_get_info(device)  # This creates the process's CUDA context.
    except RuntimeError as error:
        if "busy or unavailable" not in str(error):
            raise
        raise RuntimeError(
            "the GPU is busy or unavailable, as it is if another process holds it in exclusive "
            "mode; set gpus_per_worker=1, and look for other processes with nvidia-smi"
        ) from error
    return total


def configure_memory(device: str) -> None:
    """Size a run's passes for this process's share of the GPU, and limit it to that share."""
    memory.use_scale(memory_scale(device))
    share = reserved_share(device)
    if share < 1:
        context_share = CONTEXT_BYTES / _total_memory(device)
        # Tensors get at least half of a share that is hardly larger than the CUDA context.
        torch.cuda.set_per_process_memory_fraction(max(share - context_share, share / 2))


def release_cache(device: str) -> None:
    """Release cached GPU memory for other workers on the same card."""
    if device.startswith("cuda") and torch.cuda.memory_reserved(device):
        gc.collect()  # An earlier model and its CUDA graphs refer to each other.
        torch.cuda.empty_cache()


def is_usable(device: str) -> bool:
    """Return whether the device is still usable; some CUDA errors disable it for the process."""
    if device.startswith("cuda"):
        try:
            torch.cuda.synchronize()
        except RuntimeError:
            return False
    return True
