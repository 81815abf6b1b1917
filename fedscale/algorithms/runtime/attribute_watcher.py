"""Detect state that an `Algorithm` keeps in `self` or its class, where it would be lost.

An assignment to `self.x` raises an error at once. A change in place, such as `self.seen.append(x)`,
is found only by comparing the attributes before and after a hook, which `AttributeWatcher` does.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping
from functools import cached_property
from itertools import islice
from types import FunctionType
from typing import Any

from fedscale.algorithms.runtime.declarations import own_classes
from fedscale.core.part import Part

INTERNAL = "__", "model_", "_abc"
"""The prefixes of the class attributes that Python and pydantic add."""
STATE_ADVICE = (
    "an algorithm is shared by all clients and is not checkpointed; keep values in client.state or "
    "server.state"
)


class AttributeWatcher:
    """Detects changes to the attributes of an algorithm and of its class."""

    def __init__(self, algorithm: Part) -> None:
        self.algorithm = algorithm
        self.classes = own_classes(type(algorithm))
        # Methods, and the class attributes that Python and pydantic add, need not be watched.
        self._constant = {
            name
            for cls in self.classes
            for name, value in vars(cls).items()
            if name.startswith(INTERNAL) or isinstance(value, FunctionType)
        }
        self._last = self._attributes()

    def changed(self) -> str:
        """Return the name of an attribute that has changed since the last call, or ""."""
        before = self._last
        self._last = self._attributes()
        if self._last == before:
            return ""
        for name, fingerprint in self._last.items():
            if name.startswith(INTERNAL):
                continue
            is_cached = isinstance(getattr(type(self.algorithm), name, None), cached_property)
            if is_cached and name not in before:
                continue  # A cached property appears when it is first read.
            if fingerprint != before.get(name):
                return name
        return ""

    def _attributes(self) -> dict[str, Any]:
        """Return the fingerprint of each attribute, by name."""
        values = {}
        for cls in self.classes:
            members = vars(cls)
            for name in members.keys() - self._constant:
                values[name] = members[name]
        values |= vars(self.algorithm)
        values |= self.algorithm.__pydantic_private__ or {}
        return {name: _fingerprint(value) for name, value in values.items()}


def _fingerprint(value: Any, depth: int = 3) -> Any:
    """Return something that changes if `value` is replaced or modified in place.

    To stay cheap, it covers only the first levels and items of containers and arrays.
    """
    if isinstance(value, int | float | str | None):
        return repr(value)
    if hasattr(value, "state_dict") and not isinstance(value, type):  # a module or an optimizer
        parameters = list(value.parameters()) if hasattr(value, "parameters") else []
        return _fingerprint(parameters, depth)
    if depth and isinstance(value, Mapping | list | set | deque):
        items = value.values() if isinstance(value, Mapping) else value
        return len(value), [_fingerprint(item, depth - 1) for item in islice(items, 1000)]
    if hasattr(value, "flat"):  # a NumPy array
        return id(value), value.flat[:10_000].tobytes()
    return id(value), _count_changes(value)


def _count_changes(value: Any) -> int:
    """Return a number that grows with each change of a tensor in place; 0 for other objects."""
    from torch import Tensor  # Defining an algorithm imports this module, and needs no PyTorch.

    from fedscale.core.torch_internals import version_of

    return version_of(value) if isinstance(value, Tensor) else 0
