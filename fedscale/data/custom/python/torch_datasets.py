"""Convert PyTorch-style datasets and data loaders to arrays, keeping their class names.

`read_splits` reads every item once and returns one `RawSplit` of samples and labels per source,
which is a dataset or a loader. If a source has random transforms, it keeps only the labels, and the
samples stay in their datasets. It also collects notes, which are messages for the user; an empty
note is ignored. An item is what a dataset returns for one index, and `unzip` divides a list of
items into the samples and the labels of an `Items` object.

The module `hub` handles Hugging Face datasets.
"""

from __future__ import annotations

from collections import UserList
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import Any

import numpy as np

from fedscale.data.custom import hub
from fedscale.data.custom.images import decoding
from fedscale.data.custom.packing import FlatInputs, has_several_inputs
from fedscale.data.custom.python import torch_lazy, torch_loaders, torch_random
from fedscale.data.custom.python.torch_classes import (
    align_classes,
    invalidates_class_names,
)
from fedscale.data.custom.python.torch_companions import resolve_companions
from fedscale.data.custom.python.torch_items import Items, read_fields, unzip
from fedscale.data.custom.python.torch_loaders import as_pair, is_loader, is_stream
from fedscale.data.custom.python.torch_mixing import without_mixing
from fedscale.data.custom.python.torch_samplers import random_draws
from fedscale.data.custom.python.torch_samples import (
    combine_samples,
    common_image_format,
    inputs_of,
    is_image,
)
from fedscale.data.custom.table import BadDataError, RawSplit
from fedscale.data.custom.validation import warn_if_black
from fedscale.data.generators import GLOBAL, global_states
from fedscale.data.sampling import Sampling

_STACKED_NOTE = (
    "each sample's integer and float arrays have the same shape, and are stacked into one float "
    "input; to keep them apart, return (input, input, label)"
)


def read_splits(
    sources: Sequence[Any], disjoint: bool = False, own_tests: dict[int, int] | None = None
) -> list[RawSplit]:
    """Load all samples and labels of each PyTorch dataset or `DataLoader` into arrays.

    The 16-bit images of all splits are scaled to 8 bits by the same factor. `disjoint` says that
    the sources may have no class in common. `own_tests` maps the position of a client's training
    set to that of its test set.
    """
    sources = [without_mixing(source) for source in sources]
    with GLOBAL.seeded(0):
        if any(map(torch_random.is_random, sources)):
            return _read_lazily(sources, disjoint, own_tests or {})
        states = global_states()
        splits = [_read(source) for source in sources]
        # A transform may apply to so few samples that only a complete reading reveals it.
        has_drawn = global_states() != states
        if has_drawn and any(torch_random.is_random(source, everywhere=True) for source in sources):
            return _read_lazily(sources, disjoint, own_tests or {}, everywhere=True)
    classes = align_classes(splits, disjoint)
    related = resolve_companions(splits, classes)
    # Images are decoded to `size`, and 16-bit pixels are shifted right by `shift` bits.
    size, shift = common_image_format(splits)
    # The model has several inputs if a sample is, for example, a dictionary of arrays.
    are_multi_input = any(has_several_inputs(split.samples) for split in splits)
    return [
        replace(
            _to_raw_split(split, classes, size, shift, are_multi_input),
            _related=numbers,
            _sampling=_sampling(source, split),
        )
        for source, split, numbers in zip(sources, splits, related, strict=True)
    ]


def _sampling(source: Any, split: Items) -> Sampling | None:
    draws = random_draws(source) if is_loader(source) else None
    return draws.sampling(split.indices) if draws else None


def _read_lazily(
    sources: Sequence[Any], disjoint: bool, own_tests: dict[int, int], everywhere: bool = False
) -> list[RawSplit]:
    """Do the work of `read_splits` for sources of which some have random transforms."""
    sources = [
        UserList(_read_stream(source)) if is_stream(source) else source for source in sources
    ]
    readers = torch_lazy.open_readers(sources, disjoint, everywhere, own_tests)
    splits = [reader.scan() for reader in readers]
    for reader in readers:
        _check_label_is_no_index(reader.examples)
    classes = align_classes(splits, disjoint)
    related = resolve_companions(splits, classes)
    return [
        RawSplit(
            reader.samples_of(split),
            split.labels,
            classes=classes,
            indices=_indices_if_repeated(split),
            preprocessing=reader.preprocessing,
            _related=numbers,
            _sampling=_sampling(source, split),
            _other_columns=split.field_table(),
            _has_item_fields=True,
        ).with_notes(*split.notes)
        for source, reader, split, numbers in zip(sources, readers, splits, related, strict=True)
    ]


def _read(source: Any) -> Items:
    """Collect the samples and labels of a PyTorch dataset, or of one epoch of a `DataLoader`."""
    if is_stream(source):
        return unzip(source, _read_stream(source))
    if not is_loader(source):
        return _read_indices(source, list(range(len(source))))
    epoch = torch_loaders.plan_epoch(source)
    if torch_loaders.has_default_collate(source):
        items = _read_indices(source.dataset, epoch.indices)
    else:
        with torch_loaders.seeded(source):
            items = _read_collated(source, epoch)
    items.notes.append(epoch.note)
    return items


def _read_stream(source: Any) -> list[Any]:
    with torch_loaders.seeded(source):
        return torch_loaders.read_stream(source)


def _read_indices(dataset: Any, indices: list[Any]) -> Items:
    """Read the given items of a dataset."""
    items = unzip(dataset, [dataset[index] for index in indices])
    items.indices = indices
    _check_label_is_no_index(items)
    return items


def _check_label_is_no_index(items: Items) -> None:
    # An item with three or more entries is read as (input, input, …, label), and its sample is then
    # a `FlatInputs` tuple. Some datasets instead return (sample, label, index).
    has_long_items = isinstance(items.samples[0], FlatInputs)
    if has_long_items and np.array_equal(items.labels, items.indices or ()):
        raise BadDataError(
            "the last entry of each item is its index, but would be read as its label; make "
            "__getitem__ return (sample, label) or (input, input, label)"
        )


def _read_collated(loader: Any, epoch: torch_loaders.Epoch) -> Items:
    """Read one epoch of a loader through its custom `collate_fn`."""
    dataset = loader.dataset
    indices = epoch.indices
    # `collate` passes each batch of indices through `collate_fn`, and returns the single items.
    items = unzip(dataset, torch_loaders.collate(loader, epoch.batches))

    # A collate function may pad each batch to its own longest sample, so that the batches differ in
    # shape. All indices are then read again as a single batch, which is padded to one length.
    shapes = {tuple(np.shape(x) for x in inputs_of(sample)) for sample in items.samples}
    if len(shapes) > 1:
        items = unzip(dataset, torch_loaders.collate(loader, [indices]))

    # If the collate function drops or adds samples, their indices are unknown.
    items.indices = indices if len(indices) == len(items.samples) else None
    if items.indices and isinstance(dataset[indices[0]], Mapping) and not items.fields:
        items.fields = read_fields([dataset[index] for index in indices])
    items.relabelled = invalidates_class_names(dataset, indices, items.labels)
    return items


def _to_raw_split(
    split: Items,
    classes: tuple[str, ...],
    size: tuple[int, int] | None,
    shift: int,
    are_multi_input: bool,
) -> RawSplit:
    """Decode the images among a split's items, and combine its samples into arrays."""
    has_images = bool(size)
    samples = [decoding.decode_image(x, size, shift) if is_image(x) else x for x in split.samples]
    if has_images:
        split.notes += warn_if_black(samples)
    inputs, are_tokens = combine_samples(samples, are_multi_input)
    raw_split = RawSplit(
        inputs,
        split.labels,
        classes=classes,
        tokens=are_tokens,
        indices=_indices_if_repeated(split),
        # `preprocessing` records the conversions that must also be applied to new inputs.
        preprocessing={"shift": shift} if has_images else {},
        _other_columns=split.field_table(),
        _has_item_fields=True,
    )
    first_sample = samples[0]
    if not are_multi_input and isinstance(first_sample, tuple):  # Its entries have been stacked.
        raw_split.preprocessing["stacked"] = True
        if _mixes_floats_and_integers(first_sample):
            split.notes.append(_STACKED_NOTE)
    return raw_split.with_notes(*split.notes)


def _indices_if_repeated(split: Items) -> np.ndarray | None:
    """Return the samples' dataset indices if some occur twice, and otherwise None.

    A sampler may list an index twice in every epoch. The indices then keep all copies of a sample
    on the same side when a test set is held out.
    """
    if split.indices is not None and len(set(split.indices)) < len(split.indices):
        return np.array(split.indices)
    return None


def _mixes_floats_and_integers(sample: tuple[Any, ...]) -> bool:
    is_float = [np.asarray(x).dtype.kind == "f" for x in sample]
    return any(is_float) and not all(is_float)


def is_dataset(value: Any) -> bool:
    """Return whether a value is a data loader or a dataset of (sample, label) items."""
    if isinstance(value, tuple | list | dict | str):
        return False
    if hasattr(value, "__array__") or hasattr(value, "toarray"):
        return False
    if hub.is_dataset(value):
        hub.check_not_streamed(value)
        return True
    if is_loader(value) or is_stream(value):  # A stream can only be iterated over.
        return True
    try:
        # `as_pair` returns an item's (sample, label), or None if the item has another form.
        with GLOBAL.seeded(0):
            return len(value) > 0 and as_pair(value[0]) is not None
    except Exception:  # a custom class may raise anything
        return False


def simplify(source: Any) -> Any:
    """Replace a `DataLoader` over a Hugging Face dataset by the subset of rows that it samples.

    Other inputs, such as loaders with a custom `collate_fn`, are returned unchanged.
    """
    if not is_loader(source) or not hub.is_dataset(source.dataset):
        return source
    hub.check_not_streamed(source.dataset)
    if is_stream(source) or not torch_loaders.has_default_collate(source):
        return source
    if random_draws(source):  # A subset of rows cannot carry the sampler.
        _check_items_are_pairs(source.dataset)
        return source
    # `epoch.indices` are the rows that the loader visits. `epoch.note` is a warning about them, for
    # example that `drop_last` omits samples, or "".
    epoch = torch_loaders.plan_epoch(source)
    if epoch.note:
        # A subset of rows cannot carry the warning. The loader is therefore kept if `read_splits`
        # can read it, which requires its items to have a sample and a label.
        with GLOBAL.seeded(0):
            is_loader_readable = as_pair(source.dataset[0]) is not None
        if is_loader_readable:
            return source
    return source.dataset.select(epoch.indices)


def _check_items_are_pairs(dataset: Any) -> None:
    with GLOBAL.seeded(0):
        item = dataset[0]
    if as_pair(item) is None:
        raise BadDataError(
            "with a random sampler, a Hugging Face dataset needs a sample and a label in each row; "
            "name the columns x and label, or pass loader.dataset"
        )
