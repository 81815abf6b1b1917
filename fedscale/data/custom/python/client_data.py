"""Recognize the data of one client among Python objects.

A client has either one sample set or several splits, each of which is a sample set:

- `is_sample_set`: a table, a dataset, a loader, (x, y), {"x": x, "y": y} or list(zip(x, y)).
- `has_splits`: (train, test) or {"train": train, "test": test}.

`_per_client` applies these two tests to the entries of the lists and dictionaries that users pass.
"""

from __future__ import annotations

from collections import UserList
from collections.abc import Callable, Mapping
from typing import Any

from fedscale.data.custom.arrays import ARRAY_NAMES
from fedscale.data.custom.table import TRAINS, name_key


class ClientForms:
    """Recognizes one client's data. `is_dataset` recognizes a single table, dataset or loader."""

    def __init__(self, is_dataset: Callable[[Any], bool]) -> None:
        self.is_dataset = is_dataset

    def is_client(self, value: Any) -> bool:
        """Return whether a value is one client's data, with or without splits."""
        return self.is_sample_set(value) or self.has_splits(value)

    def has_splits(self, value: Any) -> bool:
        """Return whether a value is like (train, test) or {"train": train, "test": test}.

        A sequence of three splits is (train, validation, test).
        """
        if isinstance(value, Mapping):
            return any(name in value and self.is_sample_set(value[name]) for name in TRAINS)
        is_short_sequence = isinstance(value, tuple | list) and len(value) in (2, 3)
        return is_short_sequence and all(map(self.is_sample_set, value))

    def is_sample_set(self, value: Any) -> bool:
        """Return whether a value is one set of samples, which has neither clients nor splits."""
        if isinstance(value, Mapping):
            return has_sample_and_label_keys(value) and all(map(_num_rows, value.values()))
        if not isinstance(value, tuple | list):
            return self.is_dataset(value)
        if _is_item_list(value):
            return True
        return len(value) == 2 and self._is_samples_and_labels(value)

    def _is_samples_and_labels(self, pair: tuple[Any, ...] | list[Any]) -> bool:
        """Return whether a pair is (samples, labels), as opposed to (train, test) for example."""
        samples, labels = pair
        if self.is_dataset(labels) or isinstance(labels, tuple | Mapping):
            return False
        # A list holds labels in (x, [0, 1, 1]). It does not in (x, [array, array]), whose entries
        # are not single values, or in [x, [0, 1, 1]], where the pair itself is not a tuple.
        if isinstance(labels, list) and not (isinstance(pair, tuple) and _are_scalars(labels)):
            return False

        # The samples may consist of several arrays, each of which needs one row per label.
        if isinstance(samples, Mapping):
            inputs = list(samples.values())
        elif isinstance(samples, tuple):
            inputs = list(samples)
        else:
            inputs = [samples]
        count = _num_rows(labels)
        return count > 0 and {_num_rows(array) for array in inputs} == {count}


def has_sample_and_label_keys(value: Mapping[Any, Any]) -> bool:
    """Return whether a dictionary has keys for samples and for labels, as {"x": …, "y": …} does."""
    keys = {name_key(str(key)) for key in value}
    return all(keys & set(ARRAY_NAMES[role]) for role in ("samples", "labels"))


def _is_item_list(value: Any) -> bool:
    """Return whether a value is a list of (array, label) pairs, like `list(zip(x, y))`."""
    if is_pair_list(value):
        return True
    first = value[0] if isinstance(value, list) and value else None
    if not isinstance(first, tuple) or len(first) != 2:
        return False
    sample, label = first
    return hasattr(sample, "shape") and _is_single_value(label)


def is_pair_list(value: Any) -> bool:
    """Return whether a list or tuple holds (sample, label) pairs, to judge by its first entry.

    Pairs of two numbers do not count, because they may be the samples themselves.
    """
    first = value[0] if isinstance(value, tuple | list) and value else None
    if not isinstance(first, tuple | list) or len(first) != 2:
        return False
    sample, label = first
    if isinstance(sample, str):
        # In (["text", "text"], labels), the first entry is not a pair but two samples.
        is_zipped = isinstance(value, list) and isinstance(first, tuple)
        return is_zipped if isinstance(label, str) else _is_single_value(label)
    is_image = hasattr(sample, "getbands")  # of Pillow
    return (is_image or _num_rows(sample) > 0) and _is_single_value(label)


def _is_single_value(value: Any) -> bool:
    return isinstance(value, int | float | str) or getattr(value, "ndim", 1) == 0


def _are_scalars(values: list[Any]) -> bool:
    """Return whether a list holds single values, to judge by its first entry."""
    if not values:
        return True
    first = values[0]
    if isinstance(first, tuple) and first and _num_rows(first[0]):  # This is a sample (x, y).
        return False
    return not _num_rows(first)


def _num_rows(value: Any) -> int:
    """Return the number of rows of an array or a list, or 0 for any other value."""
    shape: Any = getattr(value, "shape", ())
    if len(shape):
        return int(shape[0])
    return len(value) if isinstance(value, list) else 0


def as_dataset(value: Any) -> Any:
    """Convert one set of samples from a list to a form that the module `objects` can read.

    A list of (sample, label) pairs becomes a dataset, and [samples, labels] becomes a tuple.
    """
    if _is_item_list(value):
        return UserList(value)  # Unlike a list, it is recognized as a PyTorch-style dataset.
    return tuple(value) if isinstance(value, list) else value
