"""Size forward passes for a worker's GPU memory, and retry with smaller ones if it runs out.

A learner, which computes gradients and predictions for many clients, splits its work into forward
passes. The pass size limits how many samples, tokens or activations one pass may have.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence

import torch
from torch import Tensor

from fedscale.core.machine import is_out_of_memory

REFERENCE_BYTES = 14 * 10**9
"""The GPU memory for which the learners' pass sizes are chosen: slightly less than a T4 has."""
MAX_SCALE = 4
"""Larger passes would approach the 2**31 elements that many CUDA kernels can index."""
MAX_HALVINGS = 12
"""This many halvings reduce the passes of any large model to a single sample."""

_scale = 1.0
"""This process's factor for GPU pass sizes."""
_halvings = 0
"""How often this process has halved its passes because memory ran out."""


def scale_for(memory: float) -> float:
    """Return the factor for pass sizes with `memory` bytes of GPU memory.

    It is a power of two, so that cards with nearly the same memory compute the same passes.
    """
    return min(MAX_SCALE, 2.0 ** math.floor(math.log2(memory / REFERENCE_BYTES)))


def use_scale(scale: float) -> None:
    """Multiply this process's GPU pass sizes by `scale`, and undo earlier halvings."""
    global _scale, _halvings
    _scale = scale
    _halvings = 0


def was_reduced() -> bool:
    """Return whether passes have been halved since `use_scale` because memory ran out."""
    return _halvings > 0


def pass_size(size: int, device: torch.device) -> int:
    """Adapt a pass size for the reference GPU to this worker; on a CPU, return it unchanged."""
    if device.type == "cpu":
        return size
    return max(1, int(size * _scale) // 2**_halvings)


def retry_with_smaller_passes[Result](
    work: Callable[[], Result], device: torch.device, buffers: Sequence[Tensor] = ()
) -> Result:
    """Call `work`, and repeat it with passes of half the size while the GPU runs out of memory.

    A size that succeeds is kept for the rest of the run. `buffers` are the tensors that `work`
    updates in place, such as BatchNorm statistics; they are restored before each repetition.
    """
    global _halvings
    if device.type == "cpu":
        return work()
    initial_halvings = _halvings
    saved = torch.cat([buffer.flatten() for buffer in buffers]) if buffers else None
    while True:
        try:
            return work()
        except RuntimeError as error:
            if _halvings >= MAX_HALVINGS or not is_out_of_memory(error):
                _halvings = initial_halvings
                raise
        _halvings += 1  # The failed pass's activations are freed once the exception is gone.
        if saved is not None:
            sizes = [buffer.numel() for buffer in buffers]
            for buffer, old in zip(buffers, saved.split(sizes), strict=True):
                buffer.copy_(old.view_as(buffer))
