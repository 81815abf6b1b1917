"""Device setup and queries for a worker, which runs on "cpu" or on the GPU assigned by Ray."""

from __future__ import annotations

import ctypes
import platform
import sys

import torch

M_TRIM_THRESHOLD, M_MMAP_THRESHOLD = -1, -3
MAX_RETAINED_BLOCK = 2**30
"""Freed memory blocks below this size in bytes are reused instead of returned to the system."""


def configure_process() -> None:
    """Configure the process to reuse freed memory and to run deterministic float32 convolutions.

    By default, cuDNN uses TF32 (a 10-bit mantissa) and sums in a nondeterministic order.
    """
    keep_freed_memory()
    torch.backends.cudnn.allow_tf32 = False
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
    mapping = mallopt(M_MMAP_THRESHOLD, MAX_RETAINED_BLOCK) or mallopt(M_MMAP_THRESHOLD, 2**25)
    return bool(mapping and mallopt(M_TRIM_THRESHOLD, MAX_RETAINED_BLOCK))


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


def release_cache(device: str) -> None:
    """Release cached GPU memory for other workers on the same card."""
    if device.startswith("cuda"):
        torch.cuda.empty_cache()


def is_usable(device: str) -> bool:
    """Return whether the device is still usable; some CUDA errors disable it for the process."""
    if device.startswith("cuda"):
        try:
            torch.cuda.synchronize()
        except RuntimeError:
            return False
    return True
