"""Choose whether float32 matrix products, convolutions and recurrent layers may use TF32.

TF32 has a 10-bit mantissa. PyTorch has an `fp32_precision` for each operation, which decides, and
older flags such as `allow_tf32`. Reading an older flag fails if the two disagree, and libraries
still read them. This module therefore reads only the former, but sets both.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from operator import attrgetter

from fedscale.core.lazy import torch

_GPU_OPERATIONS = ("cuda.matmul", "cudnn.conv", "cudnn.rnn")
_CPU_OPERATIONS = ("mkldnn.matmul", "mkldnn.conv", "mkldnn.rnn")
"""Some CPUs can also lower the precision of float32, to TF32 or to bfloat16."""


def disable_for_cudnn() -> None:
    """Turn off TF32 for convolutions and recurrent layers, for which it is PyTorch's default."""
    _set_precisions(_precisions() | {"cudnn.conv": "ieee", "cudnn.rnn": "ieee"})


@contextmanager
def tf32_scope(enabled: bool) -> Iterator[None]:
    """Let a GPU use TF32 in the `with` block, or else force full float32, whatever was set."""
    on_gpu = dict.fromkeys(_GPU_OPERATIONS, "tf32" if enabled else "ieee")
    before = _precisions()
    try:
        _set_precisions(on_gpu | dict.fromkeys(_CPU_OPERATIONS, "ieee"))
        yield
    finally:
        _set_precisions(before)  # Even if these are unchanged, the older flags may not be.


@contextmanager
def preserved_precisions() -> Iterator[None]:
    """Undo the changes that a `with` block makes to the precision of any operation."""
    before = _precisions()
    try:
        yield
    finally:
        if _precisions() != before:
            _set_precisions(before)


def _precisions() -> dict[str, str]:
    """Return the `fp32_precision` of each operation."""
    names = (*_GPU_OPERATIONS, *_CPU_OPERATIONS)
    return {name: attrgetter(name)(torch.backends).fp32_precision for name in names}


def _set_precisions(precisions: dict[str, str]) -> None:
    # The older flags come first, because setting them overwrites `fp32_precision`.
    if precisions["mkldnn.matmul"] == "bf16":
        torch.set_float32_matmul_precision("medium")
    elif precisions["cuda.matmul"] == "tf32":
        torch.set_float32_matmul_precision("high")
    else:
        torch.set_float32_matmul_precision("highest")
    torch.backends.cudnn.allow_tf32 = precisions["cudnn.conv"] == "tf32"
    for name, precision in precisions.items():
        attrgetter(name)(torch.backends).fp32_precision = precision
