"""Select the contents of a user's class that are hashed into run IDs.

Documentation and whatever Python or pydantic generates are left out, so that only a change to the
class's behaviour changes the hash.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from types import FunctionType
from typing import Any

from fedscale.core.containers.mappings import without
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.introspection.signatures import own_annotations
from fedscale.core.keys import HASHED_HOOKS, TARGET_TYPES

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
    members = {
        name: value
        for name, value in vars(kind).items()
        if name not in unhashed and not name.startswith("__pydantic_")
    }
    return _with_written_step(kind, members) | dict(_hook_copies(kind))


def _with_written_step(kind: type, members: dict[str, Any]) -> dict[str, Any]:
    """Undo the wrapper that PyTorch puts around `step` when it first creates an optimizer.

    If the class has only inherited `step`, PyTorch has also added that member.
    """
    step = _unhooked(members.get("step"))
    if step is members.get("step"):
        return members
    is_inherited = any(_unhooked(vars(base).get("step")) is step for base in kind.__mro__[1:])
    return without(members, "step") if is_inherited else members | {"step": step}


def _unhooked(step: Any) -> Any:
    is_hooked = isinstance(step, FunctionType) and getattr(step, "hooked", False)
    return getattr(step, "__wrapped__", step) if is_hooked else step


def _hook_copies(kind: Any) -> Iterator[tuple[str, Any]]:
    """Yield the second entries that stored run IDs have for the `HASHED_HOOKS` of a component."""
    label_types = {target: stored for stored, target in TARGET_TYPES.items()}
    for base in filter(is_builtin_class, kind.__mro__):
        for name, word in HASHED_HOOKS.get(base.__name__, {}).items():
            owner = next(cls for cls in kind.__mro__ if name in vars(cls))
            # A mixin's hook counts for the first component that inherits it.
            heirs = [cls for cls in kind.__mro__ if issubclass(cls, owner) and hasattr(cls, "slot")]
            if not is_builtin_class(owner) and heirs[-1] is kind and name not in kind.model_fields:
                value = vars(owner)[name]
                yield word, label_types.get(value, value) if isinstance(value, str) else value
