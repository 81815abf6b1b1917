"""Convert PyTorch-style datasets and data loaders to arrays, keeping their class names.

`read_splits` reads every item once and returns one `RawSplit` of samples and labels per source,
which is a dataset or a loader. It also collects notes, which are messages for the user; an empty
note is ignored. An item is what a dataset returns for one index, and `unzip` divides a list of
items into the samples and the labels of an `Items` object.

The module `hub` handles Hugging Face datasets.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from statistics import multimode
from typing import Any

import numpy as np

from fedscale.data.custom import hub
from fedscale.data.custom.images import decoding
from fedscale.data.custom.packing import FlatInputs, InputArrays, has_several_inputs
from fedscale.data.custom.python import torch_loaders
from fedscale.data.custom.python.torch_classes import (
    align_classes,
    invalidates_class_names,
)
from fedscale.data.custom.python.torch_companions import resolve_companions
from fedscale.data.custom.python.torch_items import Items, unzip
from fedscale.data.custom.python.torch_loaders import as_pair, is_loader, is_stream
from fedscale.data.custom.table import BadDataError, RawSplit
from fedscale.data.custom.text.texts import Texts
from fedscale.data.custom.validation import warn_if_black
from fedscale.data.custom.values import pad_tokens

REREAD_SAMPLES = 8
"""Minimum number of samples that are read twice to detect random transforms."""
_RANDOM_PROBLEM = (
    "the dataset applies random transforms, but each sample is read only once and a new process "
    "may get new run IDs"
)
_RANDOM_NOTE = f"{_RANDOM_PROBLEM}; move augmentation into the model's forward method"
_RANDOM_MASKS_NOTE = f"{_RANDOM_PROBLEM}; use local.random_flip and local.random_crop"
"""The warning for segmentation datasets, in which `forward` could not move the masks."""
_STACKED_NOTE = (
    "each sample's integer and float arrays have the same shape, and are stacked into one float "
    "input; to keep them apart, return (input, input, label)"
)


def read_splits(sources: Sequence[Any], disjoint: bool = False) -> list[RawSplit]:
    """Load all samples and labels of each PyTorch dataset or `DataLoader` into arrays.

    The 16-bit images of all splits are scaled to 8 bits by the same factor. `disjoint` says that
    the sources may have no class in common.
    """
    splits = [_read(source) for source in sources]
    classes = align_classes(splits, disjoint)
    related = resolve_companions(splits, classes)
    # Images are decoded to `size`, and 16-bit pixels are shifted right by `shift` bits.
    size, shift = _common_image_format(splits)
    # The model has several inputs if a sample is, for example, a dictionary of arrays.
    are_multi_input = any(has_several_inputs(split.samples) for split in splits)
    return [
        replace(_to_raw_split(split, classes, size, shift, are_multi_input), _related=numbers)
        for split, numbers in zip(splits, related, strict=True)
    ]


def _read(source: Any) -> Items:
    """Collect the samples and labels of a PyTorch dataset, or of one epoch of a `DataLoader`."""
    if is_stream(source):
        with torch_loaders.seeded(source):
            return unzip(source, torch_loaders.read_stream(source))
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


def _read_indices(dataset: Any, indices: list[Any]) -> Items:
    """Read the given items of a dataset."""
    items = unzip(dataset, [dataset[index] for index in indices])
    # An item with three or more entries is read as (input, input, …, label), and its sample is then
    # a `FlatInputs` tuple. Some datasets instead return (sample, label, index).
    has_long_items = isinstance(items.samples[0], FlatInputs)
    if has_long_items and np.array_equal(items.labels, indices):
        raise BadDataError(
            "the last entry of each item is its index, but would be read as its label; make "
            "__getitem__ return (sample, label) or (input, input, label)"
        )
    items.indices = indices
    # A second reading of some items reveals random transforms.
    step = max(1, len(indices) // REREAD_SAMPLES)
    reread_items = unzip(dataset, [dataset[index] for index in indices[::step]])
    if not all(map(_equal, items.samples[::step], reread_items.samples)):
        items.notes.append(_RANDOM_NOTE)
    return items


def _read_collated(loader: Any, epoch: torch_loaders.Epoch) -> Items:
    """Read one epoch of a loader through its custom `collate_fn`."""
    dataset = loader.dataset
    indices = epoch.indices
    # `collate` passes each batch of indices through `collate_fn`, and returns the single items.
    items = unzip(dataset, torch_loaders.collate(loader, epoch.batches))

    # A second reading of the first batches reveals random transforms.
    reread_items = unzip(dataset, torch_loaders.collate(loader, epoch.batches[:REREAD_SAMPLES]))
    is_random = not all(map(_equal, items.samples, reread_items.samples))

    # A collate function may pad each batch to its own longest sample, so that the batches differ in
    # shape. All indices are then read again as a single batch, which is padded to one length.
    shapes = {tuple(np.shape(x) for x in _inputs(sample)) for sample in items.samples}
    if len(shapes) > 1:
        items = unzip(dataset, torch_loaders.collate(loader, [indices]))

    if is_random:
        items.notes.append(_RANDOM_NOTE)
    # If the collate function drops or adds samples, their indices are unknown.
    items.indices = indices if len(indices) == len(items.samples) else None
    items.relabelled = invalidates_class_names(dataset, indices, items.labels)
    return items


def _equal(first: Any, second: Any) -> bool:
    return all(map(np.array_equal, _inputs(first), _inputs(second)))


def _inputs(sample: Any) -> list[Any]:
    """Return the entries of a sample that has several inputs, or else just the sample."""
    if isinstance(sample, Mapping):
        return list(sample.values())
    if isinstance(sample, tuple | list) and sample and hasattr(sample[0], "shape"):
        return list(sample)
    return [sample]


def _common_image_format(splits: Sequence[Items]) -> tuple[tuple[int, int] | None, int]:
    """Return the size to which all images are decoded, and the low bits that 16-bit ones lose.

    The size is None if the first split has no PIL images or image files.
    """
    # Each image is described by its size and its largest 16-bit value.
    images_by_split = [
        [_inspect(sample) for sample in split.samples if is_image(sample)] for split in splits
    ]
    # This is 0 if there are no 16-bit images.
    brightest = max((value for images in images_by_split for _, value in images), default=0)
    shift = decoding.bits_to_drop(brightest) if brightest else 8
    # Take the most common size of the first split; of equally common ones, the smallest.
    common_sizes = multimode(size for size, _ in images_by_split[0])
    size = min(common_sizes, default=None)
    return size, shift


def _inspect(image: Any) -> tuple[tuple[int, int], int]:
    """Return an image's size and its largest pixel value if it is 16-bit (0 if it is 8-bit)."""
    if not isinstance(image, bytes):
        return image.size, decoding.brightest_value(image)
    try:
        return decoding.inspect_image(image)
    except OSError:
        raise BadDataError(
            "a sample consists of bytes that are not an image file; make the dataset's "
            "__getitem__ decode the bytes and return a tensor or an array"
        ) from None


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
    inputs, are_tokens = _combine_samples(samples, are_multi_input)
    raw_split = RawSplit(
        inputs,
        split.labels,
        classes=classes,
        tokens=are_tokens,
        indices=_indices_if_repeated(split),
        # `preprocessing` records the conversions that must also be applied to new inputs.
        preprocessing={"shift": shift} if has_images else {},
    )
    first_sample = samples[0]
    if not are_multi_input and isinstance(first_sample, tuple):  # Its entries have been stacked.
        raw_split.preprocessing["stacked"] = True
        if _mixes_floats_and_integers(first_sample):
            split.notes.append(_STACKED_NOTE)
    return raw_split.with_notes(*_final_notes(split))


def _combine_samples(samples: list[Any], are_multi_input: bool) -> tuple[Any, bool]:
    """Return a split's samples as arrays, and whether they are padded token sequences."""
    if are_multi_input:  # `InputArrays` holds one array per input of the model.
        return InputArrays.of_samples(samples, _stack), False
    stacked = _stack(samples)
    # `_stack` accepts different shapes only for token sequences, which it pads.
    shapes = {np.shape(x) for x in samples if not isinstance(x, str)}
    return stacked, len(shapes) > 1


def _stack(samples: list[Any]) -> np.ndarray | Texts:
    """Combine samples into one array, padding token sequences of different lengths."""
    if all(isinstance(sample, str) for sample in samples):
        return Texts.of(samples)
    shapes = {np.shape(sample) for sample in samples}
    if len(shapes) > 1 and all(len(shape) == 1 for shape in shapes):
        return pad_tokens(samples)[0]
    if len(shapes) > 1:
        raise BadDataError(
            f"the samples have {len(shapes)} different shapes and cannot be stacked; add a "
            "transform that resizes them to one shape"
        )
    return np.stack([np.asarray(sample) for sample in samples])


def _indices_if_repeated(split: Items) -> np.ndarray | None:
    """Return the samples' dataset indices if some occur twice, and otherwise None.

    A loader may sample with replacement. The indices then keep all copies of a sample on the same
    side when a test set is held out.
    """
    if split.indices is not None and len(set(split.indices)) < len(split.indices):
        return np.array(split.indices)
    return None


def _mixes_floats_and_integers(sample: tuple[Any, ...]) -> bool:
    is_float = [np.asarray(x).dtype.kind == "f" for x in sample]
    return any(is_float) and not all(is_float)


def _final_notes(split: Items) -> list[str]:
    """Return a split's notes, with advice on random transforms that suits its labels."""
    has_masks = split.labels.ndim > 2  # Masks have the shape (samples, height, width).
    if not has_masks:
        return split.notes
    return [_RANDOM_MASKS_NOTE if note == _RANDOM_NOTE else note for note in split.notes]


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
        return len(value) > 0 and as_pair(value[0]) is not None
    except Exception:  # a custom class may raise anything
        return False


def is_image(sample: Any) -> bool:
    """Return whether a sample is a PIL image or the bytes of an image file."""
    return isinstance(sample, bytes) or hasattr(sample, "getbands")


def simplify(source: Any) -> Any:
    """Replace a `DataLoader` over a Hugging Face dataset by the subset of rows that it samples.

    Other inputs, such as loaders with a custom `collate_fn`, are returned unchanged.
    """
    if not is_loader(source) or not hub.is_dataset(source.dataset):
        return source
    hub.check_not_streamed(source.dataset)
    if is_stream(source) or not torch_loaders.has_default_collate(source):
        return source
    # `epoch.indices` are the rows that the loader visits. `epoch.note` is a warning about them, for
    # example that `drop_last` omits samples, or "".
    epoch = torch_loaders.plan_epoch(source)
    if epoch.note:
        # A subset of rows cannot carry the warning. The loader is therefore kept if `read_splits`
        # can read it, which requires its items to have a sample and a label.
        is_loader_readable = as_pair(source.dataset[0]) is not None
        if is_loader_readable:
            return source
    return source.dataset.select(epoch.indices)
