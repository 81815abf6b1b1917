"""Select the contents of a user's class that are hashed into run IDs.

Documentation and whatever Python or pydantic generates are left out, so that only a change to the
class's behaviour changes the hash.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

from fedscale._introspection.signatures import own_annotations
from fedscale.compat.members import CustomField

_UNHASHED = {
    "__abstractmethods__", "__annotate__", "__annotate_func__", "__annotations__",
    "__annotations_cache__", "__class_vars__", "__dict__", "__doc__", "__firstlineno__",
    "__module__", "__qualname__", "__signature__", "__static_attributes__", "__weakref__",
    "_abc_impl", "origin",
}  # fmt: skip
"""Class attributes that are not hashed: documentation, and those derived from other attributes."""
_PYDANTIC_GENERATED = {"__hash__", "__private_attributes__", "model_config"}
"""Attributes that pydantic generates from all fields, including inherited ones."""


def hashed_metaclass(kind: type) -> Any:
    """Return the metaclass of `kind`, or the substitute that it names in `_hashed_as`.

    The metaclass of `fs.Algorithm` must not affect run IDs, so it names pydantic's metaclass.
    """
    metaclass = type(kind)
    return vars(metaclass).get("_hashed_as", metaclass)


def pydantic_fields(kind: Any) -> Iterator[tuple[str, Any]]:
    """Yield the fields and validators that a pydantic class adds to its bases."""
    fields = vars(kind).get("__pydantic_fields__") or vars(kind).get("model_fields") or {}
    # `fields` includes the inherited fields, whereas the annotations are only the class's own.
    for name in sorted(fields.keys() & own_annotations(kind).keys()):
        info = fields[name]
        yield name, (name, info.annotation, info.default, info.default_factory, info.metadata)
    # This dataclass has one dict per category of decorator, such as `field_validators`. Each maps a
    # method's name to a record whose `info` holds the decorator's arguments.
    decorators = vars(kind).get("__pydantic_decorators__")
    if not decorators:
        return
    for category in dataclasses.fields(decorators):
        group = getattr(decorators, category.name)
        if isinstance(group, dict):
            for name in sorted(group.keys() & vars(kind).keys()):
                yield name, group[name].info


def hashed_members(kind: type) -> dict[str, Any]:
    """Return a class's own methods and attributes, except for generated ones and documentation."""
    unhashed = _UNHASHED
    if "__pydantic_fields__" in vars(kind):
        unhashed = _UNHASHED | _PYDANTIC_GENERATED
    return {
        name: value
        for name, value in vars(kind).items()
        if name not in unhashed
        and not name.startswith("__pydantic_")
        # fedscale adds these descriptors where a user's field clashes with a built-in name.
        and not isinstance(value, CustomField)
    }
