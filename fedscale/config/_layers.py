"""Give a later layer of a sweep's settings priority, also where it passes a whole component.

A run applies its dotted keys after its whole components. A fixed `merge.name` would therefore undo
every value of an axis `merge`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fedscale._containers.mappings import without
from fedscale.config.slots import BASES, _is_plain_object
from fedscale.data import _flower
from fedscale.part import Part


def not_replaced(earlier: Mapping[str, Any], later: Mapping[str, Any]) -> dict[str, Any]:
    """Return the `earlier` settings without those that a whole component in `later` sets."""
    replaced = [key for slot in later.keys() & BASES.keys() for key in keys_of(slot, later[slot])]
    return without(earlier, *replaced)


def keys_of(key: str, value: Any) -> list[str]:
    """Return the dotted keys that an override sets, such as "merge.name" for merge="median"."""
    if key not in BASES:
        return [key]
    names = [BASES[key].selector]
    if isinstance(value, Part):
        names += value.model_fields_set.difference(value.derived)
    elif not _is_plain_object(key, value):  # The value is a dictionary of settings.
        names = list(value)
    elif key == "data" and not _is_partition(value):
        names = ["name"]  # The value is a dataset.
    return [f"{key}.{name}" for name in names]


def _is_partition(value: object) -> bool:
    """Return whether the value of `data` is a partition's name or one of Flower's partitioners."""
    if _flower.is_partitioner(value):
        return _flower.lacks_dataset(value)
    return isinstance(value, str)
