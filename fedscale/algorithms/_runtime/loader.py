"""Give an `Algorithm` a client's samples, or the public ones, as ordinary mini-batches.

A sample has two indices: its row is where it is stored, and its position is where the algorithm
sees it in the dataset. They differ if `sample_order` shuffles samples that are stored by class. A
`split` is the training or test part of a dataset, and a sample's domain is the source dataset that
it comes from. The `drawn` callbacks count the samples that an algorithm reads.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator, Set
from functools import cache, cached_property, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils._pytree import tree_flatten, tree_map_only, tree_unflatten
from torch.utils.data import DataLoader, Dataset

from fedscale import seeds
from fedscale.algorithms._runtime.models import Models
from fedscale.compat.members import is_builtin_class
from fedscale.local._batch_loading import load_rows
from fedscale.tasks.base import as_targets

BLOCK_BYTES = 2**19
"""A loader preprocesses about this many bytes of small batches at once."""
FIRST_BLOCK_BYTES = 2**13
"""It starts with no more than this, because a loop may stop after its first batch."""


class Samples(Dataset[tuple[Any, Tensor]]):
    """A dataset of preprocessed `(x, y)` pairs that can also load a whole batch at once."""

    def __init__(
        self,
        size: int,
        load: Callable[[np.ndarray], tuple[Any, Tensor]],
        arrange: Callable[[], np.ndarray] | None = None,
        drawn: Callable[[int], None] = lambda size: None,
        at_once: int = 0,
    ) -> None:
        """Wrap a function that loads batches.

        Args:
            size: the number of samples.
            load: returns the batch `(x, y)` in the given rows, which lie from 0 to `size` − 1.
            arrange: returns the row of each position. Without it, rows and positions are equal.
            drawn: is told the number of samples that each indexing operation reads.
            at_once: the number of samples that a `Loader` may load in its first block of batches.
        """
        self.size = size
        self.load = load
        self.arrange = arrange
        self.drawn = drawn
        self.at_once = at_once

    @cached_property
    def rows(self) -> np.ndarray:
        """The stored row of each position."""
        return self.arrange() if self.arrange else np.arange(self.size)

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: Any) -> tuple[Any, Tensor]:
        is_batch = isinstance(index, slice) or np.ndim(index) > 0
        rows = self.rows[_positions(index, self.size) if is_batch else [int(index)]]
        x, y = self.load(rows)
        self.drawn(len(rows))
        if is_batch:
            return x, y
        return tree_map_only(Tensor, lambda values: values[0], x), y[0]

    def subset(self, indices: Any) -> Samples:
        """Return the samples that positions or a boolean mask select; None selects all."""
        if indices is None:
            return self
        rows = self.rows[_positions(indices, self.size)]
        return Samples(len(rows), lambda chosen: self.load(rows[chosen]), drawn=self.drawn)


def _positions(indices: Any, size: int) -> np.ndarray:
    """Return the positions that `indices` selects, as it would in a tensor of `size` elements."""
    if isinstance(indices, slice):
        return np.arange(size)[indices]
    if isinstance(indices, tuple) and len(indices) == 1:  # The result of `where` or `nonzero`
        indices = indices[0]
    if isinstance(indices, Tensor):
        if indices.dtype == torch.uint8:  # PyTorch indexes with bytes as with booleans.
            indices = indices.bool()
        indices = indices.detach().cpu()
    elif isinstance(indices, Set):
        indices = sorted(indices)
    elif isinstance(indices, Iterator):
        indices = list(indices)
    if isinstance(indices, list):
        indices = [index.item() if isinstance(index, Tensor) else index for index in indices]
    array = np.atleast_1d(np.asarray(indices))
    if array.shape[1:] == (1,):  # `Tensor.nonzero` returns a column.
        array = array[:, 0]

    is_mask = array.dtype == bool
    if array.ndim > 1 or (is_mask and len(array) != size):
        raise ValueError(
            f"indices has the shape {array.shape}, but there are {size} samples; pass positions, "
            "or a boolean mask with one element per sample"
        )
    if is_mask:
        return np.flatnonzero(array)
    # A mask of the numbers 0 and 1 would otherwise select only the first two samples.
    is_numeric_mask = len(array) == size > 16 and np.isin(array, (0, 1)).all()
    if is_numeric_mask or not np.array_equal(array, array.astype(np.int64)):
        raise ValueError(
            "indices must be integer positions or booleans; convert a mask with .bool()"
        )
    if len(array) and not -size <= array.min() <= array.max() < size:
        raise ValueError(f"indices has a position outside the {size} samples; count them from 0")
    return array.astype(np.int64)


def sample_order(run: Any, split: Any, rows: np.ndarray, owner: int | None) -> np.ndarray:
    """Return the order in which a client, or everybody if `owner` is None, sees the given samples.

    Samples that are stored class by class get a fixed random order, so that the first ones are
    representative. Any other order, such as that of time, is kept. Built-in algorithms draw their
    own random subsets.
    """
    order = np.arange(len(rows))
    if len(rows) < 2 or is_builtin_class(type(run.algorithm)):
        return order
    groups = np.stack([split.labels[rows], split.domains[rows]], 1)
    # A stretch consists of consecutive samples with the same class and domain.
    stretches = 1 + (groups[1:] != groups[:-1]).any(1).sum()
    # The samples are sorted if no class and domain occurs in two stretches. A single stretch counts
    # only for the public samples, which may be sorted although they have no labels to show it.
    is_public = owner is None
    is_sorted = stretches == len(np.unique(groups, axis=0)) and (stretches > 1 or is_public)
    # If every sample is a stretch of its own, the first ones are already diverse.
    if is_sorted and stretches < len(rows):
        name = "<public order>" if is_public else "<sample order>"
        seeds.component_stream(run.seed, name, 0, owner or 0).shuffle(order)
    return order


class Loader(DataLoader[tuple[Any, Tensor]]):
    """A `DataLoader` that loads whole mini-batches instead of collating single samples."""

    dataset: Samples
    batch_size: int
    rng: np.random.Generator | None
    drawn: Callable[[int], None]

    def __init__(
        self,
        dataset: Samples,
        batch_size: int,
        rng: np.random.Generator | None,
        drop_last: bool = False,
        drawn: Callable[[int], None] = lambda size: None,
    ) -> None:
        """Shuffle each epoch with `rng`, unless it is None, and tell `drawn` each batch's size."""
        if not isinstance(batch_size, int | np.integer) or batch_size < 1:
            raise ValueError(f"batch_size={batch_size!r}: use a positive integer")
        # `DataLoader.__init__` is deferred to `__getattr__`, and `vars` bypasses its `__setattr__`.
        vars(self).update(dataset=dataset, batch_size=int(batch_size), drop_last=bool(drop_last))
        vars(self).update(rng=rng, drawn=drawn)

    def __getattr__(self, name: str) -> Any:
        """Set up the other attributes of a `DataLoader`, which iteration does not need, on use."""
        if "dataset" in vars(self) and "_is_complete" not in vars(self):
            vars(self)["_is_complete"] = True
            shuffle = self.rng is not None and len(self.dataset) > 0
            standard_loader = DataLoader(
                self.dataset, self.batch_size, shuffle, drop_last=self.drop_last
            )
            vars(self).update(vars(standard_loader) | vars(self))  # Existing attributes stay.
        return object.__getattribute__(self, name)

    def __len__(self) -> int:
        size = len(self.dataset)
        if self.drop_last:
            return size // self.batch_size
        return math.ceil(size / self.batch_size)

    def __iter__(self) -> Iterator[tuple[Any, Tensor]]:  # type: ignore[override]
        # `order` lists rows. A shuffled epoch needs no positions, so it permutes the rows directly.
        if self.rng is None:
            order = self.dataset.rows
        else:
            order = np.arange(len(self.dataset))
            self.rng.shuffle(order)
        batch_size = self.batch_size
        order = order[: len(self) * batch_size]  # This applies `drop_last`.

        # Preprocessing a block of several small batches at once is faster.
        start = 0
        block_batches = max(1, self.dataset.at_once // batch_size)
        while start < len(order):
            x, y = self.dataset.load(order[start : start + block_batches * batch_size])
            if len(order) <= batch_size:  # The only batch needs no splitting.
                self.drawn(len(order))
                yield x, y
                return
            # Cut the block into batches. With several inputs, `x` is a tuple or dict of tensors,
            # which are cut separately and then put into the same structure again.
            leaves, structure = ([x], None) if isinstance(x, Tensor) else tree_flatten(x)
            # Unlike the views of `split`, these batches may be changed in place independently.
            batches = (tensor.unsafe_split(batch_size) for tensor in (*leaves, y))
            for *tensors, targets in zip(*batches, strict=True):
                self.drawn(targets.shape[0])
                inputs = tensors[0] if structure is None else tree_unflatten(tensors, structure)
                yield inputs, targets
            start += len(y)
            # Blocks grow eightfold until they reach `BLOCK_BYTES`.
            loaded_bytes = max(1, sum(tensor.nbytes for tensor in leaves))
            fitting_batches = BLOCK_BYTES * block_batches // loaded_bytes
            block_batches = max(1, min(8 * block_batches, fitting_batches))


def samples_of(
    source: tuple[Any, np.ndarray] | None, context: Any, models: Models
) -> Samples | None:
    """Return the given (split, rows) as a dataset that is preprocessed on first use, if any."""
    if source is None:
        return None
    split, rows = source

    @cache
    def tensors() -> tuple[Any, Tensor]:
        # `context` is the worker's `RunContext`, which has the run's settings and dataset.
        labels = context.run.task.targets(split.at(rows), context.problem.dataset)
        return context.inputs(split, rows), torch.as_tensor(labels)

    def load(chosen: np.ndarray) -> tuple[Any, Tensor]:
        """Return the batch in the `chosen` rows of `tensors()`, as the model takes it."""
        x, y = (load_rows(values, chosen) for values in tensors())
        return models.factory.inputs(x), as_targets(y.to(models.device))

    arrange = partial(sample_order, context.run, split, rows, owner=None)
    return Samples(len(rows), load, arrange)
