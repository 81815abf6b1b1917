"""Recognize a `DataLoader` whose `collate_fn` mixes the samples of a batch, as MixUp does.

Such a loader is read without that function, so no held-out sample is ever mixed. The function of
the training loaders becomes the run's `batch_transform` instead.
"""

from __future__ import annotations

from collections.abc import Sequence
from copy import copy, deepcopy
from typing import Any

from fedscale.data.custom.python.torch_loaders import has_default_collate, is_loader, is_stream
from fedscale.data.custom.python.torch_random import hash_items, spread
from fedscale.data.generators import GLOBAL, fixed_seeds

_BATCH_SIZE = 4
_DRAWS = 64
_ROUNDING_ERROR = 1e-5


def without_mixing(source: Any) -> Any:
    """Return a copy of a loader with the default `collate_fn` if its own mixes, else `source`."""
    if not mixes_samples(source):
        return source
    from torch.utils.data import default_collate

    loader = copy(source)
    loader.collate_fn = default_collate
    return loader


def mixes_samples(source: Any) -> bool:
    """Return whether `source` is a loader whose `collate_fn` mixes at random, and does no more.

    Any other preprocessing in that function would be missing from the held-out samples.
    """
    if not is_loader(source) or has_default_collate(source):
        return False
    if is_stream(source) or source.batch_sampler is None:
        return False
    dataset = source.dataset
    with GLOBAL.seeded(0):
        try:
            items = [dataset[index] for index in spread(range(len(dataset)), _BATCH_SIZE)]
            if not _is_random(source.collate_fn, items):
                return False
            return all(_keeps_copies(source.collate_fn, item) for item in items)
        except Exception:  # Reading the loader reports any error in the user's code.
            return False


def _is_random(collate_fn: Any, items: Sequence[Any]) -> bool:
    results = set()
    for seed in fixed_seeds(range(_DRAWS)):
        GLOBAL.seed(seed)
        inputs, targets, *_ = collate_fn(deepcopy(items))
        results.add(hash_items([(inputs, targets)]))
        if len(results) > 1:
            return True
    return False


def _keeps_copies(collate_fn: Any, item: Any) -> bool:
    """Return whether a batch of copies of one item stays the same, as it does in any mixture."""
    import torch
    from torch.utils.data import default_collate

    copies = [deepcopy(item) for _ in range(_BATCH_SIZE)]
    inputs, labels = default_collate(copies)
    for seed in fixed_seeds(range(_DRAWS // _BATCH_SIZE)):
        GLOBAL.seed(seed)
        mixed_inputs, targets, *_ = collate_fn(deepcopy(copies))
        if targets.ndim > labels.ndim:  # These are soft targets, which may be smoothed.
            targets = targets.argmax(1)
        for before, after in ((inputs, mixed_inputs), (labels, targets)):
            is_close = torch.allclose(before.double(), after.double(), atol=_ROUNDING_ERROR)
            if before.shape != after.shape or not is_close:
                return False
    return True
