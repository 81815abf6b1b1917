"""Take the model inputs out of a dataset, a loader or a dictionary, and drop any labels.

Unlike training data, the items to predict on may or may not have labels. `without_labels` serves
models with one input, and `input_arrays` those with several.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from fedscale.data.custom.packing import InputArrays
from fedscale.data.custom.python import objects, torch_datasets, torch_loaders
from fedscale.data.custom.table import (
    SAMPLES,
    BadDataError,
)


def without_labels(source: Any) -> Any:
    """Extract the input samples from a dataset, `DataLoader` or dictionary, dropping labels.

    Any other object, such as an array, is returned unchanged.
    """
    if isinstance(source, Mapping):
        if (samples := torch_loaders.sample_of(source)) is None:
            raise BadDataError(
                "no array of samples was found in the dictionary or .npz file to predict on; "
                f"store the samples under one of the keys {', '.join(SAMPLES)}"
            )
        return samples
    if torch_loaders.is_loader(source) or torch_loaders.is_stream(source):
        items = list(map(_input_of, torch_loaders.finite(source, type(source).__name__)))
        batched = getattr(source, "batch_sampler", None) is not None
        return [sample for batch in items for sample in batch] if batched else items
    # Comparing class names recognizes a PyTorch dataset without importing PyTorch.
    is_torch = any(kind.__name__ == "Dataset" for kind in type(source).__mro__)
    if is_torch or torch_datasets.is_dataset(source):
        return [_input_of(source[index]) for index in range(len(source))]
    return source


def _input_of(item: Any) -> Any:
    """Return the model input of a dataset item or batch, such as x from (x, label)."""
    if isinstance(item, Mapping):
        return without_labels(item)
    # A list that starts with a scalar is a row of features, and not a list [x, label].
    if isinstance(item, tuple) or (isinstance(item, list) and not np.isscalar(item[0])):
        return item[0]
    return item


def input_arrays(source: Any, names: Sequence[Any]) -> InputArrays:
    """Return one array (N, …) for each of the `names` of a model's several inputs.

    `source` is a tuple or dict of such arrays, or a dataset or loader with or without labels. The
    inputs of a tuple are named by their positions 0, 1, ….
    """
    from torch.utils.data import Dataset

    is_loader = torch_loaders.is_loader(source)
    has_items = is_loader or isinstance(source, Dataset) or torch_datasets.is_dataset(source)
    if not has_items:
        return InputArrays(source, objects.to_array)
    # A loader or an `IterableDataset` (a "stream") is iterated over, and any other dataset indexed.
    streamed = is_loader or torch_loaders.is_stream(source)
    items = source if streamed else (source[index] for index in range(len(source)))
    samples: list[Any] = []  # one dict of inputs per sample
    # `finite` raises an error if the items seem to be endless.
    for item in torch_loaders.finite(items, type(source).__name__):
        by_name = _fields_with_inputs(item, is_loader)
        inputs = {name: by_name[name] for name in names if name in by_name}  # without the label
        is_batch = is_loader and source.batch_sampler is not None
        if is_batch:
            # The batch {0: [a1, a2], 1: [b1, b2]} has the samples {0: a1, 1: b1}, {0: a2, 1: b2}.
            rows = zip(*inputs.values(), strict=True)
            samples += [dict(zip(inputs, row, strict=True)) for row in rows]
        else:
            samples.append(inputs)
    # `of_samples` takes the names from the first sample, so an empty source gets an empty dict.
    return InputArrays.of_samples(samples or [{}], objects.to_array)


def _fields_with_inputs(item: Any, is_loader: bool) -> Mapping[Any, Any]:
    """Return the part of an item that holds its several inputs, by name or position."""
    # An item may hold the inputs a and b directly, as in (a, b, label) or {"a": …, "b": …, …}.
    fields: Mapping[Any, Any]
    if isinstance(item, Mapping):
        fields = item
        nested = torch_loaders.sample_of(item)  # the value of a key such as "x", or None
    else:
        fields = dict(enumerate(item))
        nested = item[0]
    # The inputs may instead be nested one level deeper, as in {"x": {"a": …, "b": …}, …} or
    # ((a, b), label). A loader turns the inner tuple (a, b) into a list.
    if isinstance(nested, Mapping):
        return nested
    if isinstance(nested, tuple) or (is_loader and isinstance(nested, list)):
        return dict(enumerate(nested))
    return fields
