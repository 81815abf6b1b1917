"""Separate the items of a PyTorch dataset into NumPy samples and labels."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import date
from typing import TYPE_CHECKING, Any
from uuid import UUID

import numpy as np

from fedscale.data.custom.images import decoding
from fedscale.data.custom.labels import as_label_array
from fedscale.data.custom.packing import FlatInputs
from fedscale.data.custom.python.torch_loaders import as_pair, label_key, sample_key, sample_of
from fedscale.data.custom.table import BadDataError, join_first

if TYPE_CHECKING:
    import pyarrow as pa


@dataclass
class Items:
    """The samples and labels read from one dataset.

    Attributes:
        indices: each sample's index in the dataset, or None if it is unknown.
        relabelled: whether a `collate_fn` changed the labels, which invalidates the class names.
        fields: the single values that the items have besides their labels, such as a patient_id.
    """

    dataset: Any
    samples: list[Any]
    labels: np.ndarray
    notes: list[str]
    indices: list[Any] | None = None
    relabelled: bool = False
    fields: dict[str, list[Any]] = field(default_factory=dict)

    def field_table(self) -> pa.Table | None:
        """Return the fields as columns, or None without any."""
        import pyarrow as pa

        columns = {}
        for name, values in self.fields.items():
            try:
                columns[name] = pa.array(values, from_pandas=True)
            except pa.ArrowException, OverflowError:  # The values have several types.
                columns[name] = pa.array([None if own is None else str(own) for own in values])
        return pa.table(columns) if columns else None


def unzip(dataset: Any, items: Sequence[Any]) -> Items:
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
        if sample_of(item) is None and isinstance(item, Mapping):  # No model can read a string.
            sample = {name: value for name, value in sample.items() if not isinstance(value, str)}
        # `lossless_source` keeps a 16-bit colour image as bytes, which Pillow would cut to 8 bits.
        samples.append(decoding.lossless_source(to_numpy(sample)))
        is_scalar = getattr(label, "ndim", 1) == 0
        labels.append(label.item() if is_scalar else to_numpy(label))
    if not samples:
        raise BadDataError(
            "the dataset has no samples; pass a Dataset or DataLoader that yields at least one item"
        )
    try:
        return Items(dataset, samples, as_label_array(labels), notes, fields=read_fields(items))
    except ValueError:
        raise BadDataError(
            "the labels differ in shape between the dataset's items; make __getitem__ return a "
            "label of the same shape for every sample"
        ) from None


def read_fields(items: Sequence[Any]) -> dict[str, list[Any]]:
    """Return the single values of dictionary items by name, apart from the sample and the label."""
    first = items[0]
    if not isinstance(first, Mapping):
        return {}
    roles = sample_key(first), label_key(first)
    names = [name for name in first if name not in roles and _is_single_value(first[name])]
    return {str(name): [_single_value(item.get(name)) for item in items] for name in names}


def _is_single_value(value: Any) -> bool:
    return isinstance(value, str | int | float | date | UUID) or getattr(value, "ndim", 1) == 0


def _single_value(value: Any) -> Any:
    if isinstance(value, UUID):
        return str(value)
    return value.item() if getattr(value, "ndim", 1) == 0 else value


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
        f"these fields of the dataset's items are ignored as inputs: {join_first(unused, 8)}; "
        "for several inputs, return (dictionary of inputs, label)"
    ]


def to_numpy(value: Any) -> Any:
    """Convert the tensors in a value, on any device, to arrays; leave the rest unchanged."""
    if isinstance(value, Mapping):
        return {name: to_numpy(member) for name, member in value.items()}
    if isinstance(value, tuple | list) and any(hasattr(member, "shape") for member in value):
        members = tuple(to_numpy(member) for member in value)
        return FlatInputs(members) if isinstance(value, FlatInputs) else members
    if not hasattr(value, "detach"):
        return value
    if str(value.dtype) == "torch.bfloat16":  # NumPy lacks this dtype.
        value = value.float()
    return value.numpy(force=True)
