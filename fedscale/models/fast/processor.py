"""The properties of the CPU that choose a kernel. None is timed, so that runs repeat exactly."""

from __future__ import annotations

from functools import cache

import torch


@cache
def has_avx2_only() -> bool:
    """Return whether this is an x86 CPU whose widest vectors have 256 bits."""
    return torch.backends.cpu.get_cpu_capability() == "AVX2"


@cache
def cpu_has_bfloat16() -> bool:
    """Return whether this CPU has native bfloat16 instructions."""
    capabilities = torch.cpu.get_capabilities()
    return bool(capabilities.get("avx512_bf16") or capabilities.get("amx_tile"))


@cache
def has_slow_mkl() -> bool:
    """Return whether MKL, which multiplies PyTorch's matrices, uses only half of each vector.

    That is so on AMD's processors with AVX-512, from Zen 4 on. oneDNN uses their whole vectors.
    """
    has_avx512 = torch.backends.cpu.get_cpu_capability() == "AVX512"
    # Only AMD implements the instructions SSE4a.
    is_amd = torch.cpu.get_capabilities().get("sse4a")
    return bool(has_avx512 and is_amd and torch.backends.mkl.is_available())
