"""Give an `Algorithm` a client's samples, or the public ones, as ordinary mini-batches.

`Samples` is the dataset, and `Loader` iterates over it. Both load many samples with one call, which
is faster than collating single samples.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Set
from copy import copy
from dataclasses import dataclass
from functools import cache, cached_property, partial
from typing import Any

import numpy as np
import torch
from torch import Tensor
from torch.utils.data import DataLoader, Dataset, Sampler

from fedscale.algorithms.runtime.models import Models
from fedscale.core import seeds
from fedscale.core.containers.slicing import batch_slices
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.torch_internals import tree_flatten, tree_map_only, tree_unflatten
from fedscale.data.sampling import Sampling
from fedscale.local.batch_loading import load_rows
from fedscale.tasks.base import as_targets

BLOCK_BYTES = 2**19
"""A loader preprocesses several small batches at once, as a block of up to about this size."""
GPU_BLOCK_BYTES = 2**25
"""The size for samples that are on a GPU already, where a large block takes no longer."""
FIRST_BLOCK_BYTES = 2**13
"""The size of the first block, which is small because a loop may stop after its first batch."""


@dataclass(frozen=True)
class PrefetchingLoad:
    """A function that loads batches, and can be told the rows of the coming ones to read ahead."""

    load: Callable[[np.ndarray], tuple[Any, Tensor]]
    announce: Callable[[Iterable[np.ndarray]], None]

    def __call__(self, rows: np.ndarray) -> tuple[Any, Tensor]:
        """Return the batch `(x, y)` in the given rows."""
        return self.load(rows)


def _load_subset(
    load: Callable[[np.ndarray], tuple[Any, Tensor]], rows: np.ndarray
) -> Callable[[np.ndarray], tuple[Any, Tensor]]:
    """Return a function whose row i is row `rows[i]` of `load`."""

    def load_chosen(chosen: np.ndarray) -> tuple[Any, Tensor]:
        return load(rows[chosen])

    if not isinstance(load, PrefetchingLoad):
        return load_chosen
    return PrefetchingLoad(load_chosen, lambda batches: load.announce(map(rows.take, batches)))


class Samples(Dataset[tuple[Any, Tensor]]):
    """A dataset of preprocessed `(x, y)` pairs that can also load a whole batch at once.

    A sample has two indices. Its row is where it is stored, and its position is the index by which
    an algorithm reads it. For example, if `rows` is [2, 0, 1], then `dataset[0]` loads row 2.
    """

    def __init__(
        self,
        size: int,
        load: Callable[[np.ndarray], tuple[Any, Tensor]],
        get_rows: Callable[[], np.ndarray] | None = None,
        on_read: Callable[[int], None] = lambda size: None,
        first_block_samples: int = 0,
        *,
        sampling: Sampling | None = None,
        block_bytes: int = BLOCK_BYTES,
    ) -> None:
        """Wrap a function that loads batches.

        Args:
            size: the number of samples.
            load: returns the batch `(x, y)` in the given rows, which lie from 0 to `size` − 1.
            get_rows: returns the row of each position. Without it, rows and positions are equal.
            on_read: is called with the number of samples that `dataset[index]` reads, so that the
                runtime can measure the algorithm's effort.
            first_block_samples: the number of samples that a `Loader` may load in its first block
                of batches. A client passes as many as fit into `FIRST_BLOCK_BYTES`, or 0 for a
                single batch.
            sampling: how a shuffling `Loader` draws the rows. Without it, it permutes them.
            block_bytes: the limit on the later blocks of a `Loader`.
        """
        self.size = size
        self.load = load
        self.get_rows = get_rows
        self.on_read = on_read
        self.first_block_samples = first_block_samples
        self.sampling = sampling
        self.block_bytes = block_bytes
        self.load_batch: Callable[[np.ndarray], tuple[Any, Tensor]] | None = None
        """Replaces `load` in a `Loader`, and must get exactly one mini-batch."""

    @cached_property
    def rows(self) -> np.ndarray:
        """The stored row of each position."""
        return self.get_rows() if self.get_rows else np.arange(self.size)

    def __len__(self) -> int:
        return self.size

    def __getitem__(self, index: Any) -> tuple[Any, Tensor]:
        is_batch = isinstance(index, slice) or np.ndim(index) > 0
        rows = self.rows[_positions(index, self.size) if is_batch else [int(index)]]
        x, y = self.load(rows)
        self.on_read(len(rows))
        if is_batch:
            return x, y
        # A single sample loses its batch axis. `x` may be a tensor, or a tuple or dict of tensors.
        return tree_map_only(Tensor, lambda values: values[0], x), y[0]

    def subset(self, indices: Any) -> Samples:
        """Return the samples that positions or a boolean mask select; None selects all."""
        if indices is None:
            return self
        rows = self.rows[_positions(indices, self.size)]
        sampling = None if self.sampling is None else self.sampling[rows]
        subset = Samples(
            len(rows),
            _load_subset(self.load, rows),
            on_read=self.on_read,
            sampling=sampling,
        )
        if load_batch := self.load_batch:
            subset.load_batch = _load_subset(load_batch, rows)
        return subset

    def with_batches(self, load_batch: Callable[[np.ndarray], tuple[Any, Tensor]]) -> Samples:
        """Return a copy whose mini-batches, unlike its single samples, come from `load_batch`."""
        samples = copy(self)
        samples.load_batch = load_batch
        return samples


def _positions(indices: Any, size: int) -> np.ndarray:
    """Return the positions that `indices` selects, as it would in a tensor of `size` elements."""
    if isinstance(indices, slice):
        return np.arange(size)[indices]

    # Every other kind of index is first converted to a NumPy array.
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
    # An array with one 0 or 1 per sample is probably meant as a mask, but would select only the
    # first two samples. In a dataset of up to 16 samples, it may well hold positions.
    is_numeric_mask = len(array) == size and size > 16 and np.isin(array, (0, 1)).all()
    if is_numeric_mask or not np.array_equal(array, array.astype(np.int64)):
        raise ValueError(
            "indices must be integer positions or booleans; convert a mask with .bool()"
        )
    if len(array) and not -size <= array.min() <= array.max() < size:
        raise ValueError(f"indices has a position outside the {size} samples; count them from 0")
    return array.astype(np.int64)


def sample_order(run: Any, split: Any, rows: np.ndarray, owner: int | None) -> np.ndarray:
    """Return the order in which an algorithm sees some samples, for the `get_rows` of `Samples`.

    Samples that are stored class by class get a fixed random order, so that the first ones are
    representative. Any other order, such as that of time, is kept. The result is a permutation of
    0 … len(rows) − 1.

    Args:
        run: the run's configuration.
        split: the training or test part of the whole dataset.
        rows: the indices in `split` of the samples to order.
        owner: the ID of the client that holds the samples, or None for the public samples.
    """
    order = np.arange(len(rows))
    # Built-in algorithms need no shuffling, because they draw their own random subsets.
    if len(rows) < 2 or is_builtin_class(type(run.algorithm)):
        return order
    is_public = owner is None
    # A sample's group is the pair of its class and its domain, the source dataset it comes from.
    groups = np.stack([split.labels[rows], split.domains[rows]], 1)  # (samples, 2)
    if _needs_shuffling(groups, is_public):
        stream_name = "<public order>" if is_public else "<sample order>"
        rng = seeds.component_stream(run.seed, stream_name, round=0, client=owner or 0)
        rng.shuffle(order)
    return order


def _needs_shuffling(groups: np.ndarray, is_public: bool) -> bool:
    """Return whether samples seem to be stored group by group, given the group of each one."""
    num_groups = len(np.unique(groups, axis=0))
    # With two groups, A A B B changes its group once and is sorted. A B A B changes it more often.
    num_changes = (groups[1:] != groups[:-1]).any(1).sum()
    is_sorted = num_changes == num_groups - 1
    if not is_sorted:
        return False
    if num_groups == len(groups):  # In A B C D, the first samples are already diverse.
        return False
    if num_groups == 1:
        # In A A A A, a client's samples keep their order. Public samples may have no labels, so
        # they can look like this although they are sorted by class.
        return is_public
    return True


class _RandomSampler(Sampler[int]):
    """The `sampler` attribute of a `Loader` that draws its epochs."""

    def __init__(self, sampling: Sampling, rng: np.random.Generator) -> None:
        self.sampling = sampling
        self.rng = rng

    def __len__(self) -> int:
        return self.sampling.epoch_length

    def __iter__(self) -> Iterator[int]:
        return iter(self.sampling.draw(self.rng).tolist())


class Loader(DataLoader[tuple[Any, Tensor]]):
    """A `DataLoader` that loads whole mini-batches instead of collating single samples.

    It inherits from `DataLoader` so that an algorithm can treat it as one, but has its own
    `__iter__`. The attributes that iteration does not need are created only if they are read.
    """

    dataset: Samples
    batch_size: int
    rng: np.random.Generator | None
    on_read: Callable[[int], None]

    def __init__(
        self,
        dataset: Samples,
        batch_size: int,
        rng: np.random.Generator | None,
        drop_last: bool = False,
        on_read: Callable[[int], None] = lambda size: None,
    ) -> None:
        """Create a loader that shuffles each epoch with `rng`, or keeps the order if it is None.

        `on_read` is called with the size of each batch that the loader yields. The loader calls
        `dataset.load` directly, so the dataset's own `on_read` does not count these samples again.
        """
        if not isinstance(batch_size, int | np.integer) or batch_size < 1:
            raise ValueError(f"batch_size={batch_size!r}: use a positive integer")
        # Iteration needs only these attributes, so `DataLoader.__init__` is not called. They are
        # set through `vars`, which bypasses the checks in `DataLoader.__setattr__`.
        vars(self).update(dataset=dataset, batch_size=int(batch_size), drop_last=bool(drop_last))
        vars(self).update(rng=rng, on_read=on_read)

    def __getattr__(self, name: str) -> Any:
        """Add the other attributes of a `DataLoader`, such as `sampler`, when one is first read.

        Python calls this method only for a missing attribute. All missing attributes are then
        copied from an ordinary `DataLoader` with the same settings.
        """
        attributes = vars(self)
        is_initialized = "dataset" in attributes  # This is false during copying or unpickling.
        if is_initialized and "_is_complete" not in attributes:
            attributes["_is_complete"] = True  # The attributes are copied only once.
            shuffle = self.rng is not None and len(self.dataset) > 0
            sampler = None
            if self.rng is not None and self.dataset.sampling is not None:
                sampler = _RandomSampler(self.dataset.sampling[self.dataset.rows], self.rng)
                shuffle = False
            standard_loader = DataLoader(
                self.dataset, self.batch_size, shuffle, sampler, drop_last=self.drop_last
            )
            attributes.update(vars(standard_loader) | attributes)  # Existing attributes stay.
        return object.__getattribute__(self, name)  # This raises AttributeError if it is missing.

    def __len__(self) -> int:
        sampling = self.dataset.sampling
        size = len(self.dataset) if self.rng is None or sampling is None else sampling.epoch_length
        if self.drop_last:
            return size // self.batch_size
        return math.ceil(size / self.batch_size)

    def __iter__(self) -> Iterator[tuple[Any, Tensor]]:  # type: ignore[override]
        # `order` lists the stored rows in the order in which this epoch yields them.
        if self.rng is None:
            order = self.dataset.rows
        elif self.dataset.sampling is not None:
            order = self.dataset.sampling.draw(self.rng)
        else:  # Shuffling makes the positions irrelevant, so the rows are permuted directly.
            order = np.arange(len(self.dataset))
            self.rng.shuffle(order)
        batch_size = self.batch_size
        order = order[: len(self) * batch_size]  # This applies `drop_last`.
        load = self.dataset.load_batch or self.dataset.load
        if isinstance(load, PrefetchingLoad):
            load.announce(order[batch] for batch in batch_slices(len(order), batch_size))

        if load_batch := self.dataset.load_batch:
            for batch in batch_slices(len(order), batch_size):
                self.on_read(len(order[batch]))
                yield load_batch(order[batch])
            return

        # Each pass of the loop loads a block of `block_batches` batches, and yields them in turn.
        start = 0
        block_batches = max(1, self.dataset.first_block_samples // batch_size)
        while start < len(order):
            x, y = self.dataset.load(order[start : start + block_batches * batch_size])
            if len(order) <= batch_size:  # The only batch needs no splitting.
                self.on_read(len(order))
                yield x, y
                return
            # If the model has several inputs, `x` is a tuple or dict of tensors. `leaves` lists
            # them, and `structure` describes the container. A plain tensor needs no structure.
            leaves, structure = ([x], None) if isinstance(x, Tensor) else tree_flatten(x)
            # With `Tensor.split`, changing one batch in place would make autograd treat all batches
            # of the block as changed. `unsafe_split` avoids that.
            batches = (tensor.unsafe_split(batch_size) for tensor in (*leaves, y))
            for *tensors, targets in zip(*batches, strict=True):
                self.on_read(targets.shape[0])
                inputs = tensors[0] if structure is None else tree_unflatten(tensors, structure)
                yield inputs, targets
            start += len(y)

            # The next block is up to eight times as large, but its inputs must fit into
            # `block_bytes`. For example, if 4 batches have taken 128 KiB, then 16 batches fit into
            # 512 KiB, so the next block has min(8 · 4, 16) = 16 batches.
            loaded_bytes = max(1, sum(tensor.nbytes for tensor in leaves))
            fitting_batches = self.dataset.block_bytes * block_batches // loaded_bytes
            block_batches = max(1, min(8 * block_batches, fitting_batches))


def samples_of(
    source: tuple[Any, np.ndarray] | None, context: Any, models: Models
) -> Samples | None:
    """Return the public samples as a dataset that is preprocessed on first use.

    Args:
        source: a dataset split and the indices of the public samples in it. It is None if the run
            has no public data, and the result is then None too.
        context: the worker's `RunContext`, which has the run's settings and preprocesses inputs.
        models: the object that creates the run's models, and knows their device and input format.
    """
    if source is None:
        return None
    split, split_indices = source

    @cache
    def tensors() -> tuple[Any, Tensor]:
        """Return the preprocessed inputs and the targets of all the public samples."""
        # `split.at` returns a split that contains only the given samples.
        labels = context.run.task.targets(split.at(split_indices), context.problem.dataset)
        return context.inputs(split, split_indices), torch.as_tensor(labels)

    def load(rows: np.ndarray) -> tuple[Any, Tensor]:
        """Return the batch in the given rows of `tensors()`, as the model takes it."""
        x, y = (load_rows(values, rows) for values in tensors())
        # `factory.inputs` converts the stored inputs to those of the model's `forward` method.
        return models.factory.inputs(x), as_targets(y.to(models.device))

    get_rows = partial(sample_order, context.run, split, split_indices, owner=None)
    return Samples(len(split_indices), load, get_rows)
