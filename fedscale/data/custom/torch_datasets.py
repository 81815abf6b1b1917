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
_RANDOM = (
    "the dataset applies random transforms, but each sample is read only once and a new process "
    "may get new run IDs; move augmentation into the model's forward method"
)
_STACKED = (
    "each sample's integer and float arrays have the same shape, and are stacked into one float "
    "input; to keep them apart, return (input, input, label)"
)
_RANDOM_WITH_MASKS = f"{_RANDOM.partition(';')[0]}; use local.random_flip and local.random_crop"
"""The warning `_RANDOM` with other advice after its semicolon, for segmentation datasets."""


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
    epoch = torch_loaders.plan_epoch(source)  # the batches of indices that the loader visits
    # `epoch.note` is a warning, for example that `drop_last` omits samples. It is shown only if
    # the loader itself is read, which is possible if its items are (sample, label) pairs.
    if epoch.note and as_pair(source.dataset[0]):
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
    are_multi_input = any(has_several_inputs(split.samples) for split in splits)

    raw_splits = []
    for split in splits:
        samples = [
            decoding.decode_image(x, size, shift) if is_image(x) else x for x in split.samples
        ]
        if has_images:
            split.notes += warn_if_black(samples)
        inputs: Any
        if are_multi_input:
            inputs = InputArrays.of_samples(samples, _stack)  # one array per input of the model
            are_tokens = False
        else:
            inputs = _stack(samples)
            # `_stack` accepts different shapes only for token sequences, which it pads.
            are_tokens = len({np.shape(x) for x in samples if not isinstance(x, str)}) > 1
        raw_split = RawSplit(
            inputs,
            split.labels,
            classes=classes,
            tokens=are_tokens,
            indices=_indices_if_repeated(split),
            preprocessing={"shift": shift} if has_images else {},
        )
        # A tuple of equally shaped arrays has become one input. `preprocessing` records this, so
        # that new inputs are stacked in the same way.
        was_tuple_stacked = not are_multi_input and isinstance(samples[0], tuple)
        if was_tuple_stacked:
            raw_split.preprocessing["stacked"] = True
            if _mixes_floats_and_integers(samples[0]):
                split.notes.append(_STACKED)
        has_masks = split.labels.ndim > 2
        if has_masks:
            # `_RANDOM` advises augmenting in forward(), which would not move the masks.
            split.notes = [_RANDOM_WITH_MASKS if note == _RANDOM else note for note in split.notes]
        raw_splits.append(raw_split.with_notes(*split.notes))
    return raw_splits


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
    # `FlatInputs` holds the inputs of an item of the form (input, input, …, label).
    if isinstance(items.samples[0], FlatInputs) and np.array_equal(items.labels, indices):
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
    items = _unzip(dataset, torch_loaders.collate(loader, epoch.batches))
    # A second reading of some batches reveals random transforms.
    again = _unzip(dataset, torch_loaders.collate(loader, epoch.batches[:REREAD_SAMPLES]))
    stable = all(map(_equal, items.samples, again.samples))
    shapes = {tuple(np.shape(x) for x in _inputs(sample)) for sample in items.samples}
    if len(shapes) > 1:
        # The collate function pads each batch to its own length; let it pad everything at once.
        items = _unzip(dataset, torch_loaders.collate(loader, [indices]))
    if not stable:
        items.notes.append(_RANDOM)
    # If the collate function drops or adds samples, their indices are unknown.
    items.indices = indices if len(indices) == len(items.samples) else None

    # The dataset's class names apply only if the collate function leaves the labels alone.
    base_dataset, _ = _base_dataset(dataset, indices[0])
    if _class_names(base_dataset):
        pairs = (as_pair(dataset[index]) for index in indices)
        original: list[Any] = [_to_numpy(pair[1]) if pair else None for pair in pairs]
        items.relabelled = not np.array_equal(original, items.labels)
    return items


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
    notes = []
    for position, item in enumerate(items):
        pair = as_pair(item)
        if pair is None:
            raise BadDataError(
                f"item {position} of the dataset is not a (sample, label) pair; make __getitem__ "
                "return such a tuple, or a dictionary with the keys 'x' and 'label'"
            )
        # `sample_of` is None unless the item is a dictionary with a known sample key, such as "x".
        # Only the sample and the label of such an item are used, so its other fields are reported.
        if position == 0 and sample_of(item) is not None and len(item) > 2:
            unused = [str(key) for key in item if all(item[key] is not used for used in pair)]
            notes.append(
                f"these fields of the dataset's items are ignored: {join_first(unused, 8)}; "
                "for several inputs, return (dictionary of inputs, label)"
            )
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
    """
    wrapped = False
    while not (hasattr(dataset, "classes") or hasattr(dataset, "class_to_idx")):
        is_from_torch = type(dataset).__module__ == "torch.utils.data.dataset"
        # Behind a custom wrapper, which may reorder the items, the index cannot be followed.
        can_follow_index = is_from_torch and not wrapped
        if can_follow_index and hasattr(dataset, "cumulative_sizes"):  # ConcatDataset
            index = int(index) % len(dataset)  # The index may be negative.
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


def _align_classes(splits: Sequence[_Items], disjoint: bool) -> tuple[str, ...]:
    """Renumber labels in place so that all splits use the same index for a class name.

    Return the shared class names, or () if they are unknown.
    """
    shared: tuple[str, ...] = ()
    # A transform or a `collate_fn` that is seen to change labels invalidates the class names. A
    # custom wrapper may or may not change them, so it only forbids renumbering.
    labels_are_changed = False
    has_wrapper = False
    for split in splits:
        groups, split_has_wrapper = _rows_by_base_dataset(split)
        has_wrapper |= split_has_wrapper
        for dataset, rows in groups:
            names = _class_names(dataset)
            transformed = bool(names) and not _keeps_labels(dataset, len(names))
            labels_are_changed |= transformed or split.relabelled
            # `match_classes` extends `shared` by any new names. `codes` has the index in `shared`
            # of each of this dataset's classes, or is None if no index changes.
            shared, codes, note = match_classes(shared, names, disjoint)
            is_index_or_one_hot = np.size(split.labels[0]) in (1, len(shared))
            can_renumber = is_index_or_one_hot and not (labels_are_changed or has_wrapper)
            if codes is not None and not can_renumber:
                raise BadDataError(
                    "the training, test or concatenated datasets number their classes "
                    "differently, and cannot be aligned because a wrapper or transform may change "
                    "the labels; give all of them the same class_to_idx"
                )
            split.labels[rows] = renumber(split.labels[rows], codes, len(shared))
            split.notes.append(note)
    return () if labels_are_changed else shared
