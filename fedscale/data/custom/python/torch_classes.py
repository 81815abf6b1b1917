"""Find the class names of PyTorch datasets, and give each name one index in all of them.

torchvision's datasets keep their names in `classes` or `class_to_idx`, and each numbers its classes
by itself. The dataset with these attributes is called the base dataset here, because it may lie
inside a `Subset`, a `ConcatDataset` or a custom wrapper. Its names are valid only if no transform,
wrapper or `collate_fn` has changed the labels.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fedscale.data.custom import hub
from fedscale.data.custom.labels import match_classes, renumber
from fedscale.data.custom.python.torch_items import Items, to_numpy, unzip
from fedscale.data.custom.python.torch_loaders import as_pair
from fedscale.data.custom.table import LABELS, BadDataError
from fedscale.data.custom.tables.columns import find_column


def align_classes(splits: Sequence[Items], disjoint: bool) -> tuple[str, ...]:
    """Renumber labels in place so that all splits use the same index for a class name.

    Return the shared class names, or () if they are unknown. For example, if the training set has
    the classes (cat, dog) and the test set (dog, fox), the shared names are (cat, dog, fox), and
    the test labels 0 and 1 become 1 and 2.

    Renumbering is safe only if the labels are still indices into their dataset's class names. Once
    any dataset has given a reason to doubt that, a need to renumber is therefore an error.
    """
    shared_names: tuple[str, ...] = ()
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
            # `match_classes` appends any new names. `new_indices` is [1, 2] for the example's test
            # set, and is None if no index changes.
            shared_names, new_indices, note = match_classes(shared_names, names, disjoint)
            needs_renumbering = new_indices is not None
            is_index_or_one_hot = np.size(split.labels[0]) in (1, len(shared_names))
            can_renumber = is_index_or_one_hot and not (any_labels_changed or any_custom_wrapper)
            if needs_renumbering and not can_renumber:
                raise BadDataError(
                    "the training, test or concatenated datasets number their classes "
                    "differently, and cannot be aligned because a wrapper or transform may change "
                    "the labels; give all of them the same class_to_idx"
                )
            split.labels[rows] = renumber(split.labels[rows], new_indices, len(shared_names))
            split.notes.append(note)
    return () if any_labels_changed else shared_names


def _rows_by_base_dataset(split: Items) -> tuple[list[tuple[Any, list[int]]], bool]:
    """Return (dataset, rows) for each base dataset of a split; a `ConcatDataset` has several.

    Also return whether any row was read through a custom wrapper.
    """
    groups: dict[int, tuple[Any, list[int]]] = {}  # by the `id` of the base dataset
    has_wrapper = False
    # Without known indices, all rows are attributed to the base dataset of item 0.
    for row, index in enumerate(split.indices or [0] * len(split.labels)):
        dataset, _, wrapped = _base_dataset(split.dataset, index)
        _, rows = groups.setdefault(id(dataset), (dataset, []))
        rows.append(row)
        has_wrapper |= wrapped
    return list(groups.values()), has_wrapper


def _base_dataset(dataset: Any, index: Any) -> tuple[Any, Any, bool]:
    """Unwrap `Subset`, `ConcatDataset` and custom wrappers to find the dataset of item `index`.

    The search ends at the first dataset that has class names or that wraps no other dataset.
    Also return the item's index there, and whether a custom wrapper was found, which may have
    changed that index and the item's label.

    For example, let `a` and `b` have 10 items each. Item 0 of `Subset(ConcatDataset([a, b]), [12])`
    is item 12 of the concatenation, and thus item 2 of `b`. The result is (b, 2, False).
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
    return dataset, index, wrapped


def image_paths(split: Items) -> list[str]:
    """Return each item's file, or "" unless it comes from an `ImageFolder` of torchvision."""
    paths = []
    for index in split.indices or ():
        dataset, base_index, wrapped = _base_dataset(split.dataset, index)
        is_folder = type(dataset).__module__ == "torchvision.datasets.folder" and not wrapped
        paths.append(str(dataset.samples[base_index][0]) if is_folder else "")
    return paths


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


def _has_changed_labels(split: Items, dataset: Any, names: tuple[str, ...]) -> bool:
    """Return whether a transform or a `collate_fn` has changed the labels that `names` describe."""
    is_transformed = bool(names) and not _keeps_labels(dataset, len(names))
    return is_transformed or split.relabelled


def _keeps_labels(dataset: Any, num_classes: int) -> bool:
    """Return whether a dataset's `target_transform` or `set_transform` leaves classes unchanged.

    One-hot encoding does not count as a change.
    """
    try:
        # Transform one label of each class.
        if hub.is_dataset(dataset):
            # The format "arrow" bypasses the transform, and so gives the labels as they are stored.
            stored = dataset.with_format("arrow")[:][find_column(dataset.column_names, LABELS)]
            labels, rows = np.unique(stored.to_numpy(), return_index=True)
            results = unzip(dataset, [dataset[row] for row in rows.tolist()]).labels
        else:
            labels = np.arange(num_classes)
            # Without a transform, `int` returns each label unchanged.
            transform = getattr(dataset, "target_transform", None) or int
            results = np.array([to_numpy(transform(label)) for label in range(num_classes)])
    except Exception:  # a custom transform may raise anything
        return False
    results = results.reshape(len(labels), -1)
    is_one_hot = results.shape[1] > 1
    transformed = results.argmax(1) if is_one_hot else results[:, 0]
    return np.array_equal(transformed, labels)


def invalidates_class_names(dataset: Any, indices: list[Any], labels: np.ndarray) -> bool:
    """Return whether a dataset has class names, but the collated `labels` differ from its own."""
    base_dataset, _, _ = _base_dataset(dataset, indices[0])  # the dataset inside any wrappers
    if not _class_names(base_dataset):
        return False
    pairs = (as_pair(dataset[index]) for index in indices)
    original_labels: list[Any] = [to_numpy(pair[1]) if pair else None for pair in pairs]
    return not np.array_equal(original_labels, labels)
