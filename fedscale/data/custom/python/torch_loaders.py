"""Read one epoch of a PyTorch `DataLoader`, respecting its sampler and collate function.

fedscale shuffles and batches samples itself, so only the samples that a loader yields matter, not
their order. With a sampler that `torch_samplers` describes, these are all that it can draw.

`plan_epoch` finds the indices that a loader visits, and `collate` loads them. Sources without
indices go through `read_stream`. `as_pair` splits an item or a batch into its inputs and labels.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence, Sized
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedscale.core.containers.slicing import batch_slices
from fedscale.data.custom.packing import FlatInputs
from fedscale.data.custom.python.torch_samplers import index_sampler, random_draws
from fedscale.data.custom.table import LABELS, SAMPLES, TEXT_COLUMNS, BadDataError, name_key

Pair = tuple[Any, Any]
"""A sample and its label, or a batch of each."""
MASKS = ("mask", "masks")
"""The keys of segmentation masks, which serve as labels if an item has no key such as "label"."""
MAX_STREAM_ITEMS, MAX_STREAM_BYTES = 2_000_000, 2**31
"""Limits beyond which an iterable without a length is assumed to be endless."""
_DEFAULT_BATCH_SIZE = 32
_INPUT_KEYS = ("pixel_values", *SAMPLES, *TEXT_COLUMNS)
"""The keys under which a dictionary may hold its sample, such as "x" or "text", by preference.

"pixel_values" comes first, because a transformed row often still has the original "image" too.
"""


@dataclass(frozen=True)
class Epoch:
    """The batches of dataset indices that a `DataLoader` visits in one epoch.

    `note` is a warning for the user, for example that `drop_last` omits samples.
    """

    batches: list[list[Any]]
    note: str = ""

    @property
    def indices(self) -> list[Any]:
        """The dataset indices that the `DataLoader` visits in this epoch, as one flat sequence."""
        return [index for batch in self.batches for index in batch]


def is_loader(value: Any) -> bool:
    """Return whether a value is a `DataLoader`, without importing PyTorch."""
    return all(hasattr(value, name) for name in ("batch_size", "collate_fn", "dataset"))


def is_stream(value: Any) -> bool:
    """Return whether a dataset or loader can be read only by iterating over it."""
    if not is_loader(value):
        return any(kind.__name__ == "IterableDataset" for kind in type(value).__mro__)
    from torch.utils.data import DataLoader

    # A loader that overrides `__iter__` may yield something other than its sampler's indices.
    return is_stream(value.dataset) or type(value).__iter__ is not DataLoader.__iter__


def has_default_collate(loader: Any) -> bool:
    """Return whether a `DataLoader` uses PyTorch's default `collate_fn`."""
    from torch.utils.data import default_collate, default_convert

    return loader.collate_fn in (default_collate, default_convert)


def as_pair(item: Any) -> Pair | None:
    """Return the (sample, label) of a tuple or dictionary, or None if it has another form.

    In a longer tuple, or a dictionary without a known sample key, all but the label are inputs.
    """
    if isinstance(item, tuple | list):
        # In (a, b, label), the first entry is a tensor or an array. If it is a plain number, the
        # tuple is a row of features instead. `FlatInputs` is a tuple that marks several inputs.
        has_several_inputs = len(item) > 2 and (hasattr(item[0], "detach") or np.ndim(item[0]))
        if has_several_inputs:
            return FlatInputs(item[:-1]), item[-1]
        return (item[0], item[1]) if len(item) == 2 else None

    # Both lookups give None unless the item is a dictionary with one of the known keys.
    sample = sample_of(item)
    label = _field(item, (*LABELS, *MASKS))
    if label is None:
        return None
    if sample is not None:
        return sample, label
    if len(item) > 2:  # The item has several inputs, as in {"a": …, "b": …, "label": …}.
        return {name: value for name, value in item.items() if name != label_key(item)}, label
    return None


def sample_of(item: Any) -> Any:
    """Return the model input from a dataset item like {"x": …, "label": …}, or None if absent."""
    return _field(item, _INPUT_KEYS)


def sample_key(item: Mapping[Any, Any]) -> Any:
    """Return the key of a dictionary's model input, or None."""
    return _key(item, _INPUT_KEYS)


def label_key(item: Mapping[Any, Any]) -> Any:
    """Return the key of a dictionary's label, or None."""
    return _key(item, (*LABELS, *MASKS))


def _field(item: Any, names: Iterable[str]) -> Any:
    """Return a dictionary's value under the first of `names` that it has, or None."""
    return item.get(_key(item, names)) if isinstance(item, Mapping) else None


def _key(item: Mapping[Any, Any], names: Iterable[str]) -> Any:
    # `name_key` normalizes a key: "Fine Label" becomes "fine_label".
    keys = {name_key(str(key)): key for key in item}
    return next((keys[name] for name in names if name in keys), None)


@contextmanager
def seeded(loader: Any) -> Iterator[None]:
    """Seed the global random generators while a `DataLoader` is read, then restore their states."""
    import torch

    # A loader and its samplers may have generators of their own, which reading advances.
    batch_sampler = getattr(loader, "batch_sampler", None)
    samplers = [getattr(owner, "sampler", None) for owner in (loader, batch_sampler)]
    generators = [getattr(owner, "generator", None) for owner in (loader, *samplers)]
    generators.append(torch.default_generator)
    states = [
        (generator, generator.get_state())
        for generator in generators
        if isinstance(generator, torch.Generator)
    ]
    python_state = random.getstate()
    numpy_state = np.random.get_state()
    torch.default_generator.manual_seed(0)
    random.seed(0)
    np.random.seed(0)
    try:
        yield
    finally:
        random.setstate(python_state)
        np.random.set_state(numpy_state)
        for generator, state in states:
            generator.set_state(state)


def finite(values: Iterable[Any], name: str) -> Iterator[Any]:
    """Yield from a dataset, loader or sampler, raising `BadDataError` if it appears to be endless.

    `name` describes the iterable in the error message.
    """
    try:
        declared_length = len(values) if isinstance(values, Sized) else 0
    except TypeError, NotImplementedError:  # a loader of a dataset without a length
        declared_length = 0
    # Only the values beyond the declared length count towards the limits.
    num_items = 0
    sample_bytes = 0
    for position, value in enumerate(values):
        if position >= declared_length:
            if pair := as_pair(value):  # A dataset or a loader yields (sample, label) pairs.
                num_items += 1
                sample, _ = pair
                sample_bytes += getattr(sample, "nbytes", 0)
            elif isinstance(value, list):  # A batch sampler yields lists of indices.
                num_items += len(value)
            else:
                num_items += 1
            if num_items > MAX_STREAM_ITEMS or sample_bytes > MAX_STREAM_BYTES:
                raise BadDataError(
                    f"the {name} did not end after {num_items:,} items, but all data must be "
                    "loaded before training; make this iterable finite and give it a __len__ method"
                )
        yield value


def plan_epoch(loader: Any) -> Epoch:
    """Return the dataset indices that a `DataLoader` visits in one epoch.

    Shuffled indices are sorted, so that the dataset hash and run ID do not depend on the shuffle.
    For a sampler with random draws, the result has each index that it can draw once.
    """
    from torch.utils.data import BatchSampler

    if draws := random_draws(loader):
        return _in_batches(draws.indices, loader.batch_size or _DEFAULT_BATCH_SIZE)
    sampler = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
    with seeded(loader):
        # Two epochs reveal whether the sampler is random.
        first_epoch = _draw(sampler)
        second_epoch = _draw(sampler)
        if not first_epoch.indices:
            raise BadDataError(
                "the DataLoader yields no samples; check that its sampler is not empty and that "
                "drop_last=True does not drop its only batch"
            )
        batch_size = max(len(batch) for batch in first_epoch.batches)
        shuffled = first_epoch != second_epoch
        note = ""
        drops_last_batch = type(sampler) is BatchSampler and sampler.drop_last
        if drops_last_batch and shuffled:
            # Every epoch drops other samples, so training with this loader would see them all. Both
            # epochs are therefore drawn again from the inner sampler, which drops none.
            first_epoch = _draw(sampler.sampler)
            second_epoch = _draw(sampler.sampler)
        elif drops_last_batch:  # Every epoch drops the same samples, so they stay omitted.
            num_dropped = len(_draw(sampler.sampler).indices) - len(first_epoch.indices)
            if num_dropped:
                note = f"the DataLoader omits its last {num_dropped:,} samples (drop_last=True)"
    _check_same_samples(loader, first_epoch, second_epoch)
    # The result of a custom `collate_fn` may depend on which samples share a batch, as with
    # padding. If the batches are the same in every epoch, they are therefore kept.
    if not shuffled and not has_default_collate(loader):
        return Epoch(first_epoch.batches, note)
    return _in_batches(sorted(first_epoch.indices), batch_size, note)


def _check_same_samples(loader: Any, first_epoch: Epoch, second_epoch: Epoch) -> None:
    if Counter(first_epoch.indices) != Counter(second_epoch.indices):
        raise BadDataError(
            f"the DataLoader's sampler, a {type(index_sampler(loader)).__name__}, selects other "
            "samples in every epoch, in a way that clients cannot follow; use a "
            "WeightedRandomSampler or RandomSampler, or pass loader.dataset"
        )


def _draw(sampler: Any) -> Epoch:
    """Iterate over a PyTorch sampler for one epoch and return its batches of dataset indices."""
    batches = []
    for drawn in finite(sampler, "DataLoader's sampler"):
        # A batch sampler yields whole batches, and any other sampler yields single indices.
        batch = drawn if isinstance(drawn, list) or np.ndim(drawn) else [drawn]
        batches.append([index.item() if hasattr(index, "item") else index for index in batch])
    return Epoch(batches)


def _in_batches(indices: list[Any], batch_size: int, note: str = "") -> Epoch:
    batches = batch_slices(len(indices), batch_size)
    return Epoch([indices[batch] for batch in batches], note)


def collate(loader: Any, batches: list[list[Any]]) -> list[Any]:
    """Load batches of dataset indices and return a flat list of the resulting items.

    A custom `collate_fn` is applied to each batch, and its output is split into single items.
    """
    items = []
    for batch in batches:
        batch_items = [loader.dataset[index] for index in batch]
        if has_default_collate(loader):
            items += batch_items
        elif loader.batch_sampler is None:  # With batch_size=None, `collate_fn` gets single items.
            items += map(loader.collate_fn, batch_items)
        else:
            collated = loader.collate_fn(batch_items)
            # A function such as `lambda batch: batch` returns the items, which need no splitting.
            items += batch_items if collated is batch_items else unbatch(collated)
    return items


def unbatch(batch: Any) -> list[Any]:
    """Split a collated batch into (sample, label) pairs, or dictionaries if it has more fields.

    Raises:
        BadDataError: the batch does not consist of equally many samples and labels.
    """
    pair = as_pair(batch)
    try:
        if pair is not None:
            inputs, labels = pair
            pairs = list(zip(_unbatch_inputs(inputs, len(labels)), labels, strict=True))
            return _with_fields(pairs, batch) if isinstance(batch, Mapping) else pairs
    except TypeError, ValueError:  # The labels have no length, or the lengths differ.
        pass
    raise BadDataError(
        "the DataLoader's batches are not (samples, labels) pairs with the batch dimension first; "
        "make its collate_fn return such pairs, or pass loader.dataset instead of the loader"
    )


def _with_fields(pairs: list[Pair], batch: Mapping[Any, Any]) -> list[Any]:
    """Return the items of a batch that is a dictionary, with its further fields if it has some."""
    if sample_of(batch) is None:
        return list(_unbatch_inputs(batch, len(pairs)))
    roles = sample_key(batch), label_key(batch)
    fields = {
        name: values
        for name, values in batch.items()
        if name not in roles and (isinstance(values, list) or getattr(values, "ndim", 0) == 1)
        if len(values) == len(pairs)
    }
    return [
        dict(zip(roles, pair, strict=True)) | {name: fields[name][row] for name in fields}
        for row, pair in enumerate(pairs)
    ]


def _unbatch_inputs(inputs: Any, batch_size: int) -> Any:
    """Return the inputs of a batch as an iterable with one item per sample.

    A batch with several inputs is transposed: {"a": [a0, a1], "b": [b0, b1]} becomes
    [{"a": a0, "b": b0}, {"a": a1, "b": b1}], and likewise for tuples. Other batches are unchanged.
    """
    if isinstance(inputs, Mapping):
        return [dict(zip(inputs, row, strict=True)) for row in zip(*inputs.values(), strict=True)]
    is_sequence = isinstance(inputs, tuple | list)
    if isinstance(inputs, FlatInputs) or (is_sequence and are_columns(inputs, batch_size)):
        return list(map(FlatInputs, zip(*inputs, strict=True)))
    return inputs


def are_columns(values: Sequence[Any], count: int) -> bool:
    """Return whether `values` has an array of `count` samples per input, not one per sample."""
    # A batch of 8 samples with the inputs a and b has the columns (a, b), each of length 8.
    # In contrast, a list of 8 samples has one array per sample, of any length.
    if not values:
        return False
    # A value without `ndim`, or with `ndim` 0, is not an array of samples.
    if not all(getattr(value, "ndim", 0) and len(value) == count for value in values):
        return False
    if len(values) != count:
        return True
    # Eight arrays of length 8 could be either. Samples would all have the same number of axes, so
    # the arrays count as columns only if those numbers differ.
    return len({value.ndim for value in values}) > 1


def read_stream(source: Any) -> list[Any]:
    """Return the individual items of an iterable dataset or of a loader, in iteration order."""
    if is_loader(source) and not is_stream(source.dataset):
        _check_single_reading(source)
    values = finite(source, type(source).__name__)
    if is_loader(source) and source.batch_sampler is not None:
        return [pair for batch in values for pair in unbatch(batch)]
    return list(values)


def _check_single_reading(loader: Any) -> None:
    """Refuse a random sampler in a loader that can only be iterated over, which happens once."""
    sampler = index_sampler(loader)
    is_random = random_draws(loader) is not None
    if not is_random and isinstance(sampler, Sized):  # A sampler without a length may be endless.
        is_random = Counter(_draw(sampler).indices) != Counter(_draw(sampler).indices)
    if is_random:
        raise BadDataError(
            f"this {type(loader).__name__} has its own __iter__, so clients cannot follow its "
            "random sampler; pass its dataset and sampler in a torch.utils.data.DataLoader"
        )
