"""Count the samples and steps of local training, and warn about tiny last mini-batches."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import numpy as np

_TINY_BATCH = 4
"""Up to this size, a batch gives BatchNorm statistics that are mostly noise."""


def epoch_size(local: Any, sizes: Any, learner: Any = None, batch_size: int = 0) -> Any:
    """Return the samples per epoch for a dataset size, or for an array of sizes.

    The last batch is left out with `local.drop_last`, or if it is too small for the model of
    `learner`. A client's only batch is always kept, so that every client trains.
    """
    batch_size = batch_size or local.batch_size
    smallest_batch = batch_size if local.drop_last else getattr(learner, "_min_batch_size", 1)
    if smallest_batch == 1:
        return sizes
    remainder = sizes % batch_size
    is_dropped = (remainder < smallest_batch) & (sizes > batch_size)
    return sizes - remainder * is_dropped


def count_steps(local: Any, samples_per_epoch: int) -> int:
    """Return the number of mini-batches in one local update."""
    steps: int = local.epochs * math.ceil(samples_per_epoch / local.batch_size)
    step_limit: int = local.steps or steps  # `local.steps=0` sets no limit.
    return min(steps, step_limit)


def tiny_batch_warnings(local: Any, sizes: np.ndarray, learner: Any) -> Iterator[str]:
    """Yield warnings if BatchNorm trains on batches far below `local.batch_size`."""
    if not getattr(learner, "_trains_batch_norm", False):
        return
    last_batch = epoch_size(local, sizes, learner) % local.batch_size
    limit = min(_TINY_BATCH, (local.batch_size - 1) // 2)
    is_tiny = (last_batch > 0) & (last_batch <= limit)
    has_full_batch = sizes > local.batch_size
    if count := np.count_nonzero(is_tiny & has_full_batch):
        yield (
            f"local.batch_size={local.batch_size}: {count:,} of {len(sizes):,} clients end each "
            f"epoch with a batch of size {limit} or less, which can ruin a model with BatchNorm; "
            "set local.drop_last=true"
        )
    if count := np.count_nonzero(is_tiny & ~has_full_batch):
        yield (
            f"{count:,} of {len(sizes):,} clients have only one batch, of size {limit} or less, "
            "which is too small for BatchNorm; use larger clients or GroupNorm"
        )
