"""Multiply float32 matrices with oneDNN on the processors where PyTorch's MKL is slow.

PyTorch gives float32 products to oneDNN only if a global flag permits rounding to bfloat16. oneDNN
makes use of that permission only on processors with AMX, and `can_use_onednn` checks that it does
not.
"""

from __future__ import annotations

import threading
from functools import cache
from typing import Any

import torch

from fedscale.models.fast import processor
from fedscale.models.fast.processor import cpu_has_bfloat16

ONEDNN_PRECISION = "bf16"
MIN_SIDE = 8
"""A thinner product is limited by the speed of memory in both libraries."""
MIN_MULTIPLICATIONS = 2**22
"""oneDNN's fixed cost of about 15 µs per call is a sixth of MKL's time for a product this large."""


class _OneDNNProducts:
    """A context in which oneDNN computes the products. Several threads may be inside at once."""

    def __init__(self) -> None:
        backend: Any = torch.backends.mkldnn
        self.settings = backend.matmul
        self.lock = threading.Lock()
        # Unlike a counter, a set recovers if Ctrl-C keeps a thread from leaving.
        self.threads: set[int] = set()
        self.previous = "none"

    def __enter__(self) -> None:
        with self.lock:
            if not self.threads:
                self.previous = self.settings.fp32_precision
            self.threads.add(threading.get_ident())
            self.settings.fp32_precision = ONEDNN_PRECISION

    def __exit__(self, *_: object) -> None:
        with self.lock:
            self.threads.discard(threading.get_ident())
            if not self.threads:
                self.settings.fp32_precision = self.previous


in_onednn = _OneDNNProducts()


def can_use_onednn() -> bool:
    """Return whether products are faster `in_onednn` on this processor, and just as precise."""
    return processor.has_slow_mkl() and cpu_has_bfloat16() and _keeps_float32()


@cache
def _keeps_float32() -> bool:
    identity = torch.eye(256, dtype=torch.float32, device="cpu")
    matrix = torch.full_like(identity, 1 + 2**-23)  # This number needs all of float32's bits.
    with torch.autocast("cpu", enabled=False), in_onednn:
        return torch.equal(matrix @ identity, matrix)


def saving(rows: int, inner: int, columns: int) -> int:
    """Return the time that a product saves, in oneDNN's multiplications. MKL is half as fast."""
    multiplications = rows * inner * columns
    is_large = min(rows, inner, columns) >= MIN_SIDE and multiplications >= MIN_MULTIPLICATIONS
    return multiplications if is_large else 0
