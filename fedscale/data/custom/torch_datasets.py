"""Convert PyTorch-style datasets and data loaders to arrays, keeping their class names.

`read_splits` reads every item once and returns one `RawSplit` of samples and labels per source,
which is a dataset or a loader. It also collects notes, which are messages for the user; an empty
note is ignored. The module `hub` handles Hugging Face datasets.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np

from fedscale.data.custom import decoding, hub, torch_loaders
from fedscale.data.custom._packing import FlatInputs, InputArrays, has_several_inputs
from fedscale.data.custom.columns import find_column
from fedscale.data.custom.labels import match_classes, renumber
from fedscale.data.custom.table import LABELS, BadDataError, RawSplit, join_first
from fedscale.data.custom.texts import Texts
from fedscale.data.custom.torch_loaders import as_pair, is_loader, is_stream, sample_of
from fedscale.data.custom.validation import warn_if_black
from fedscale.data.custom.values import pad_tokens

REREAD_SAMPLES = 8
"""Minimum number of samples that are read twice to detect random transforms."""
_RANDOM_PROBLEM = (
    "the dataset applies random transforms, but each sample is read only once and a new process "
    "may get new run IDs"
)
_RANDOM = f"{_RANDOM_PROBLEM}; move augmentation into the model's forward method"
_RANDOM_WITH_MASKS = f"{_RANDOM_PROBLEM}; use local.random_flip and local.random_crop"
"""The warning for segmentation datasets, in which `forward` could not move the masks."""
_STACKED = (
    "each sample's integer and float arrays have the same shape, and are stacked into one float "
    "input; to keep them apart, return (input, input, label)"
)


@dataclass
class _Items:
    """The samples and labels read from one dataset.

    Attributes:
        indices: each sample's index in the dataset, or None if it is unknown.
        relabelled: whether a `collate_fn` changed the labels, which invalidates the class names.
    """

    dataset: Any
    samples: list[Any]
    labels: np.ndarray
    notes: list[str]
    indices: list[Any] | None = None
    relabelled: bool = False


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


def read_splits(sources: Sequence[Any], disjoint: bool = False) -> list[RawSplit]:
    """Load all samples and labels of each PyTorch dataset or `DataLoader` into arrays.

    The 16-bit images of all splits are scaled to 8 bits by the same factor. `disjoint` says that
    the sources may have no class in common.
    """
    splits = [_read(source) for source in sources]
    # Images are decoded to `size`, and 16-bit pixels are shifted right by `shift` bits.
    size, shift = _common_image_format(splits)
    has_images = bool(size)
    classes = _align_classes(splits, disjoint)
    # The model has several inputs if a sample is, for example, a dictionary of arrays.
    are_multi_input = any(has_several_inputs(split.samples) for split in splits)

    raw_splits = []
    for split in splits:
        samples = [
            decoding.decode_image(x, size, shift) if is_image(x) else x for x in split.samples
        ]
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
        # A tuple of equally shaped arrays has been stacked into a single input.
        first_sample = samples[0]
        if not are_multi_input and isinstance(first_sample, tuple):
            raw_split.preprocessing["stacked"] = True
            if _mixes_floats_and_integers(first_sample):
                split.notes.append(_STACKED)
        raw_splits.append(raw_split.with_notes(*_final_notes(split)))
    return raw_splits


def _combine_samples(samples: list[Any], are_multi_input: bool) -> tuple[Any, bool]:
    """Return a split's samples as arrays, and whether they are padded token sequences."""
    if are_multi_input:  # `InputArrays` holds one array per input of the model.
        return InputArrays.of_samples(samples, _stack), False
    stacked = _stack(samples)
    # `_stack` accepts different shapes only for token sequences, which it pads.
    shapes = {np.shape(x) for x in samples if not isinstance(x, str)}
    return stacked, len(shapes) > 1


def _final_notes(split: _Items) -> list[str]:
    """Return a split's notes, with advice on random transforms that suits its labels."""
    has_masks = split.labels.ndim > 2  # Masks have the shape (samples, height, width).
    if not has_masks:
        return split.notes
    return [_RANDOM_WITH_MASKS if note == _RANDOM else note for note in split.notes]


def _indices_if_repeated(split: _Items) -> np.ndarray | None:
    """Return the samples' dataset indices if some occur twice, and otherwise None.

    A loader may sample with replacement. The indices then keep all copies of a sample on the same
    side when a test set is held out.
    """
    if split.indices is not None and len(set(split.indices)) < len(split.indices):
        return np.array(split.indices)
    return None


def _common_image_format(splits: Sequence[_Items]) -> tuple[tuple[int, int] | None, int]:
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
    size_counts = Counter(size for size, _ in images_by_split[0])
    size = min(
        size_counts, key=lambda candidate: (-size_counts[candidate], candidate), default=None
    )
    return size, shift


def _mixes_floats_and_integers(sample: tuple[Any, ...]) -> bool:
    is_float = [np.asarray(x).dtype.kind == "f" for x in sample]
    return any(is_float) and not all(is_float)


def is_image(sample: Any) -> bool:
    """Return whether a sample is a PIL image or the bytes of an image file."""
    return isinstance(sample, bytes) or hasattr(sample, "getbands")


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


def _read(source: Any) -> _Items:
    """Collect the samples and labels of a PyTorch dataset, or of one epoch of a `DataLoader`."""
    if is_stream(source):
        with torch_loaders.seeded(source):
            return _unzip(source, torch_loaders.read_stream(source))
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


def _read_indices(dataset: Any, indices: list[Any]) -> _Items:
    """Read the given items of a dataset."""
    items = _unzip(dataset, [dataset[index] for index in indices])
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
    again = _unzip(dataset, [dataset[index] for index in indices[::step]])
    if not all(map(_equal, items.samples[::step], again.samples)):
        items.notes.append(_RANDOM)
    return items


def _read_collated(loader: Any, epoch: torch_loaders.Epoch) -> _Items:
    """Read one epoch of a loader through its custom `collate_fn`."""
    dataset = loader.dataset
    indices = epoch.indices
    # `collate` passes each batch of indices through `collate_fn`, and returns the single items.
    items = _unzip(dataset, torch_loaders.collate(loader, epoch.batches))

    # A second reading of the first batches reveals random transforms.
    again = _unzip(dataset, torch_loaders.collate(loader, epoch.batches[:REREAD_SAMPLES]))
    is_random = not all(map(_equal, items.samples, again.samples))

    # A collate function may pad each batch to its own longest sample, so that the batches differ in
    # shape. All indices are then read again as a single batch, which is padded to one length.
    shapes = {tuple(np.shape(x) for x in _inputs(sample)) for sample in items.samples}
    if len(shapes) > 1:
        items = _unzip(dataset, torch_loaders.collate(loader, [indices]))

    if is_random:
        items.notes.append(_RANDOM)
    # If the collate function drops or adds samples, their indices are unknown.
    items.indices = indices if len(indices) == len(items.samples) else None
    items.relabelled = _invalidates_class_names(dataset, indices, items.labels)
    return items


def _invalidates_class_names(dataset: Any, indices: list[Any], labels: np.ndarray) -> bool:
    """Return whether a dataset has class names, but the collated `labels` differ from its own."""
    base_dataset, _ = _base_dataset(dataset, indices[0])  # the dataset inside any wrappers
    if not _class_names(base_dataset):
        return False
    pairs = (as_pair(dataset[index]) for index in indices)
    original_labels: list[Any] = [_to_numpy(pair[1]) if pair else None for pair in pairs]
    return not np.array_equal(original_labels, labels)


def _inputs(sample: Any) -> list[Any]:
    """Return the entries of a sample that has several inputs, or else just the sample."""
    if isinstance(sample, Mapping):
        return list(sample.values())
    if isinstance(sample, tuple | list) and sample and hasattr(sample[0], "shape"):
        return list(sample)
    return [sample]


def _equal(first: Any, second: Any) -> bool:
    return all(map(np.array_equal, _inputs(first), _inputs(second)))


def _unzip(dataset: Any, items: Sequence[Any]) -> _Items:
    """Separate a PyTorch dataset's (sample, label) items into samples and labels."""
    samples = []
    labels = []
    notes: list[str] = []
    for position, item in enumerate(items):
        pair = as_pair(item)
        if pair is None:
            raise BadDataError(
                f"item {position} of the dataset is not a (sample, label) pair; make __getitem__ "
                "return such a tuple, or a dictionary with the keys 'x' and 'label'"
            )
        if position == 0:  # The first item stands for all.
            notes += _ignored_fields_notes(item, pair)
        sample, label = pair
        # `lossless_source` keeps a 16-bit colour image as bytes, which Pillow would cut to 8 bits.
        samples.append(decoding.lossless_source(_to_numpy(sample)))
        is_scalar = getattr(label, "ndim", 1) == 0
        labels.append(label.item() if is_scalar else _to_numpy(label))
    if not samples:
        raise BadDataError(
            "the dataset has no samples; pass a Dataset or DataLoader that yields at least one item"
        )
    try:
        return _Items(dataset, samples, np.array(labels), notes)
    except ValueError:
        raise BadDataError(
            "the labels differ in shape between the dataset's items; make __getitem__ return a "
            "label of the same shape for every sample"
        ) from None


def _ignored_fields_notes(item: Any, pair: tuple[Any, Any]) -> list[str]:
    """Return one note if an item has fields besides its (sample, label) `pair`, and else none.

    For example, the field "path" of {"x": …, "label": …, "path": …} is ignored.
    """
    # `sample_of` is None unless the item is a dictionary with a known sample key, such as "x".
    if sample_of(item) is None or len(item) <= 2:
        return []
    # `pair` has the item's own objects but not their keys, so the fields are matched by identity.
    unused = [str(key) for key in item if all(item[key] is not used for used in pair)]
    return [
        f"these fields of the dataset's items are ignored: {join_first(unused, 8)}; "
        "for several inputs, return (dictionary of inputs, label)"
    ]


def _to_numpy(value: Any) -> Any:
    """Convert the tensors in a value, on any device, to arrays; leave the rest unchanged."""
    if isinstance(value, Mapping):
        return {name: _to_numpy(member) for name, member in value.items()}
    if isinstance(value, tuple | list) and any(hasattr(member, "shape") for member in value):
        members = tuple(_to_numpy(member) for member in value)
        return FlatInputs(members) if isinstance(value, FlatInputs) else members
    if not hasattr(value, "detach"):
        return value
    if str(value.dtype) == "torch.bfloat16":  # NumPy lacks this dtype.
        value = value.float()
    return value.numpy(force=True)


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


def _base_dataset(dataset: Any, index: Any) -> tuple[Any, bool]:
    """Unwrap `Subset`, `ConcatDataset` and custom wrappers to find the dataset of item `index`.

    The search ends at the first dataset that has class names or that wraps no other dataset.
    Also return whether a custom wrapper was found, since it may have changed the item's label.

    For example, let `a` and `b` have 10 items each. Item 0 of `Subset(ConcatDataset([a, b]), [12])`
    is item 12 of the concatenation, and thus item 2 of `b`. The result is (b, False).
    """
    wrapped = False
    while not (hasattr(dataset, "classes") or hasattr(dataset, "class_to_idx")):
        is_from_torch = type(dataset).__module__ == "torch.utils.data.dataset"
        # Behind a custom wrapper, which may reorder the items, the index cannot be followed.
        can_follow_index = is_from_torch and not wrapped
        if can_follow_index and hasattr(dataset, "cumulative_sizes"):  # ConcatDataset
            index = int(index) % len(dataset)  # The index may be negative.
            # `cumulative_sizes` has the index at which each part ends: [10, 20] in the example.
            part = bisect_right(dataset.cumulative_sizes, index)
            if part > 0:
                index -= dataset.cumulative_sizes[part - 1]
            dataset = dataset.datasets[part]
        elif can_follow_index and hasattr(dataset, "indices"):  # Subset
            index = int(dataset.indices[index])
            dataset = dataset.dataset
        elif hasattr(dataset, "dataset"):  # a custom wrapper
            dataset = dataset.dataset
            wrapped = True
        else:
            break
    return dataset, wrapped


def _class_names(dataset: Any) -> tuple[str, ...]:
    """Return the names of a dataset's labels 0, 1, …, or () if they are unknown."""
    if hub.is_dataset(dataset):
        label_column = find_column(dataset.column_names, LABELS) or ""
        return hub.class_names(dataset).get(label_column, ())
    names = getattr(dataset, "classes", ())
    indices = getattr(dataset, "class_to_idx", None)
    # `class_to_idx` takes precedence if it has exactly one name per index. That of ImageNet does
    # not, because it maps several synonyms to each index.
    if isinstance(indices, Mapping) and len(indices) and len(set(indices.values())) == len(indices):
        by_index = {index: str(name) for name, index in indices.items()}
        names = [by_index.get(index, str(index)) for index in range(max(by_index) + 1)]
    if not isinstance(names, tuple | list | np.ndarray):
        return ()
    return tuple(map(str, names)) if all(isinstance(name, str) for name in names) else ()


def _keeps_labels(dataset: Any, count: int) -> bool:
    """Return whether a dataset's `target_transform` or `set_transform` leaves classes unchanged.

    `count` is the number of classes. One-hot encoding does not count as a change.
    """
    try:
        # Transform one label of each class.
        if hub.is_dataset(dataset):
            # The format "arrow" bypasses the transform, and so gives the labels as they are stored.
            stored = dataset.with_format("arrow")[:][find_column(dataset.column_names, LABELS)]
            labels, rows = np.unique(stored.to_numpy(), return_index=True)
            results = _unzip(dataset, [dataset[row] for row in rows.tolist()]).labels
        else:
            labels = np.arange(count)
            # Without a transform, `int` returns each label unchanged.
            transform = getattr(dataset, "target_transform", None) or int
            results = np.array([_to_numpy(transform(label)) for label in range(count)])
    except Exception:  # a custom transform may raise anything
        return False
    results = results.reshape(len(labels), -1)
    is_one_hot = results.shape[1] > 1
    transformed = results.argmax(1) if is_one_hot else results[:, 0]
    return np.array_equal(transformed, labels)


def _rows_by_base_dataset(split: _Items) -> tuple[list[tuple[Any, list[int]]], bool]:
    """Return (dataset, rows) for each base dataset of a split; a `ConcatDataset` has several.

    Also return whether any row was read through a custom wrapper.
    """
    groups: dict[int, tuple[Any, list[int]]] = {}  # by the `id` of the base dataset
    has_wrapper = False
    # Without known indices, all rows are attributed to the base dataset of item 0.
    for row, index in enumerate(split.indices or [0] * len(split.labels)):
        dataset, wrapped = _base_dataset(split.dataset, index)
        _, rows = groups.setdefault(id(dataset), (dataset, []))
        rows.append(row)
        has_wrapper |= wrapped
    return list(groups.values()), has_wrapper


def _has_changed_labels(split: _Items, dataset: Any, names: tuple[str, ...]) -> bool:
    """Return whether a transform or a `collate_fn` has changed the labels that `names` describe."""
    is_transformed = bool(names) and not _keeps_labels(dataset, len(names))
    return is_transformed or split.relabelled


def _align_classes(splits: Sequence[_Items], disjoint: bool) -> tuple[str, ...]:
    """Renumber labels in place so that all splits use the same index for a class name.

    Return the shared class names, or () if they are unknown. For example, if the training set has
    the classes (cat, dog) and the test set (dog, fox), the shared names are (cat, dog, fox), and
    the test labels 0 and 1 become 1 and 2.

    Renumbering is safe only if the labels are still indices into their dataset's class names. Once
    any dataset has given a reason to doubt that, a need to renumber is therefore an error.
    """
    shared: tuple[str, ...] = ()
    # These are the two reasons for doubt. Labels that have certainly changed also make the class
    # names meaningless. A custom wrapper may have changed them, but the names are then kept.
    any_labels_changed = False
    any_custom_wrapper = False
    for split in splits:
        groups, has_custom_wrapper = _rows_by_base_dataset(split)
        any_custom_wrapper |= has_custom_wrapper
        for dataset, rows in groups:
            names = _class_names(dataset)
            any_labels_changed |= _has_changed_labels(split, dataset, names)
            # `match_classes` extends `shared` by any new names. `codes` has the index in `shared`
            # of each of this dataset's classes, [1, 2] in the example, or is None if none changes.
            shared, codes, note = match_classes(shared, names, disjoint)
            needs_renumbering = codes is not None
            is_index_or_one_hot = np.size(split.labels[0]) in (1, len(shared))
            can_renumber = is_index_or_one_hot and not (any_labels_changed or any_custom_wrapper)
            if needs_renumbering and not can_renumber:
                raise BadDataError(
                    "the training, test or concatenated datasets number their classes "
                    "differently, and cannot be aligned because a wrapper or transform may change "
                    "the labels; give all of them the same class_to_idx"
                )
            split.labels[rows] = renumber(split.labels[rows], codes, len(shared))
            split.notes.append(note)
    return () if any_labels_changed else shared
