"""Hash the Python objects that a user has passed as data, before they can be read."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np

from fedscale.data.custom import hashing
from fedscale.data.custom.python import objects


def hash_objects(value: Any) -> str:
    """Return a hash of all tables and arrays in `value`; other objects count by their identity."""
    digest = hashlib.sha256()
    for member in members(value):
        for text in _content(member):
            digest.update(text.encode())
    return digest.hexdigest()


def members(value: Any) -> Iterator[Any]:
    """Yield the keys and innermost values of nested dictionaries, tuples and lists."""
    if isinstance(value, Mapping):
        value = list(value.items())
    if isinstance(value, tuple | list):
        for member in value:
            yield from members(member)
    else:
        yield value


def _content(value: Any) -> Iterator[str]:
    if (table := objects.to_arrow(value)) is not None:
        yield repr(table.column_names)
        for column in table.columns:
            yield from _content(column.to_numpy())
    elif isinstance(value, str | bytes | int | float | np.generic):
        yield repr(value)
    elif hasattr(value, "__array__") and getattr(value, "ndim", 0) > 0:
        array = objects.to_array(value) if hasattr(value, "detach") else np.asarray(value)
        yield hashing.hash_arrays(array) if array.dtype.kind in "buif" else repr(array.tolist())
    else:
        yield str(getattr(value, "_fingerprint", id(value)))  # A Hugging Face dataset has one.
