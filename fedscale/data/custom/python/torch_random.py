"""Find out whether a PyTorch dataset or loader has random transforms, by reading items twice."""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from copy import deepcopy
from typing import Any

import numpy as np

from fedscale.data.custom.python import torch_loaders, torch_transforms
from fedscale.data.custom.python.torch_items import to_numpy
from fedscale.data.custom.python.torch_loaders import as_pair, is_loader, is_stream
from fedscale.data.custom.python.torch_samples import inputs_of, is_image
from fedscale.data.custom.table import BadDataError
from fedscale.data.generators import GLOBAL, fixed_seeds, global_states
from fedscale.identity.datasets import own_generators

_FIRST_READS = 8
"""The number of items that every dataset has to return twice."""
_FURTHER_READS = 256
"""The number of further items if a dataset has or uses a generator without visible effect."""


def is_random(source: Any, everywhere: bool = False) -> bool:
    """Return whether a source's items vary. `everywhere` compares all of them, not only some.

    Raises:
        BadDataError: the random transforms are in a stream or a `collate_fn`.
    """
    if is_stream(source):
        _check_stream(source)
        return False
    if not is_loader(source):
        return items_vary(source, range(len(source)), everywhere)
    epoch = torch_loaders.plan_epoch(source)
    if torch_loaders.has_default_collate(source):
        return items_vary(source.dataset, epoch.indices, everywhere)
    batches = epoch.batches if everywhere else spread(epoch.batches, _FIRST_READS)
    with GLOBAL.seeded(0):
        for batch in batches:
            first, second = (torch_loaders.collate(source, [batch]) for _ in range(2))
            if hash_items(first) != hash_items(second):
                _check_collate(source, batches)
                return True
    return False


def items_vary(dataset: Any, indices: Sequence[Any], everywhere: bool = False) -> bool:
    """Return whether two readings of one of the items at `indices` differ."""
    if not indices:
        return False

    def varies(index: Any) -> bool:
        return _differ(dataset[index], dataset[index])

    with GLOBAL.seeded(0):
        states = global_states()
        if any(map(varies, indices if everywhere else spread(indices, _FIRST_READS))):
            return True
        may_draw = global_states() != states or bool(own_generators(dataset))
        return may_draw and any(map(varies, spread(indices, _FURTHER_READS)))


def _differ(first: Any, second: Any) -> bool:
    sample, label = as_pair(first) or ("", "")
    other_sample, other_label = as_pair(second) or ("", "")
    if sample is other_sample and is_image(sample):
        # Reading the pixels of a PIL image that the dataset keeps would lose their 16-bit depth.
        return _content(to_numpy(label)) != _content(to_numpy(other_label))
    return hash_items([first]) != hash_items([second])


def spread(values: Sequence[Any], count: int) -> list[Any]:
    """Return `count` evenly spaced values, with repeats if there are fewer."""
    return [values[position] for position in np.linspace(0, len(values) - 1, count).astype(int)]


def hash_items(items: Sequence[Any]) -> bytes:
    """Return a hash of the samples and labels of a dataset's items."""
    digest = hashlib.sha256()
    for item in items:
        sample, label = as_pair(item) or ("", "")  # Reading reports an item of another form.
        for value in (*inputs_of(to_numpy(sample)), to_numpy(label)):
            digest.update(_content(value))
    return digest.digest()


def _content(value: Any) -> bytes:
    try:
        array = np.asarray(value)
    except ValueError:  # Reading reports a ragged value.
        return b""
    return b"" if array.dtype.hasobject else repr(array.shape).encode() + array.tobytes()


def _check_stream(source: Any) -> None:
    dataset = source.dataset if is_loader(source) else source
    if torch_transforms.without_augmentation(dataset, {}) is not dataset:
        raise BadDataError(
            f"this {type(source).__name__} has random transforms, but no indices by which a client "
            "could read its samples again; pass a Dataset with __getitem__ and __len__, or remove "
            "the random transforms and pass them as augment="
        )


def _check_collate(loader: Any, batches: Sequence[list[Any]]) -> None:
    """Refuse a `collate_fn` that returns different results for the same items."""
    for batch in spread(batches, _FIRST_READS):
        items = {index: loader.dataset[index] for index in batch}
        results = set()
        for seed in fixed_seeds(range(4)):
            GLOBAL.seed(seed)
            results.add(
                hash_items(torch_loaders.collate(Collated(deepcopy(items), loader), [batch]))
            )
        if len(results) > 1:
            raise BadDataError(
                "the DataLoader's collate_fn is random and does more than mix samples; move the "
                "transforms of single samples into the dataset's __getitem__, or remove the "
                "collate_fn and pass it as batch_transform="
            )


class Collated:
    """A dataset whose items pass through the `collate_fn` of a loader, one at a time."""

    def __init__(self, dataset: Any, loader: Any) -> None:
        self.dataset = dataset
        self.collate_fn = loader.collate_fn
        self.batch_sampler = None if loader.batch_sampler is None else ()

    def __getitem__(self, index: Any) -> Any:
        (item,) = torch_loaders.collate(self, [[index]])
        return item
