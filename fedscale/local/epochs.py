"""Count the samples and steps of local training, and warn about clients with too few."""

from __future__ import annotations

import math
from collections.abc import Iterator
from typing import Any

import numpy as np

_TINY_BATCH = 4
"""Up to this size, a batch gives BatchNorm statistics that are mostly noise."""


def largest_tiny_batch(batch_size: int) -> int:
    """Return the largest size at which a mini-batch is too small for BatchNorm; 0 if none is."""
    return min(_TINY_BATCH, (batch_size - 1) // 2)


def epoch_size(local: Any, sizes: Any, learner: Any = None, batch_size: int = 0) -> Any:
    """Return the samples per epoch for a dataset size, or for an array of sizes.

    The last batch is left out with `local.drop_last`, or if it is too small for the model of
    `learner`. A client's only batch is always kept, so that every client trains.
    """
    batch_size = batch_size or local.batch_size
    smallest_batch = batch_size if local.drop_last else getattr(learner, "_min_batch_size", 1)
    if local.drop_tiny_batch and getattr(learner, "_trains_batch_norm", False):
        smallest_batch = max(smallest_batch, largest_tiny_batch(batch_size) + 1)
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
    """Yield a warning if some clients have too few samples for BatchNorm."""
    if not getattr(learner, "_trains_batch_norm", False):
        return
    limit = largest_tiny_batch(local.batch_size)
    if count := np.count_nonzero((sizes > 0) & (sizes <= limit)):
        yield (
            f"{count:,} of {len(sizes):,} clients have only one batch, of size {limit} or less, "
            "which is too small for BatchNorm; use larger clients or GroupNorm"
        )
