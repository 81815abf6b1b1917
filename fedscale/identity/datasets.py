"""Find the code and the random generators of a user's dataset or transform, but not its samples."""

from __future__ import annotations

import random
from collections.abc import Sized
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from fedscale.identity.fingerprint import Identity
from fedscale.identity.graph import Node
from fedscale.identity.values import Description
from fedscale.identity.walk import Walk

_MAX_ELEMENTS = 256
"""A longer container or array is taken to hold samples, paths or labels."""
_DATA_PACKAGES = ("pandas", "polars", "pyarrow", "PIL", "h5py")


@dataclass
class _WalkWithoutData(Walk):
    """A walk that skips bulk data, and collects random generators instead of hashing them."""

    generators: list[Any] = field(default_factory=list)

    def _describe_node(self, node: Node) -> Description:
        value = node.value
        if _is_generator(value):
            self.generators.append(value)
            return Description("random generator")
        if type(value).__module__.partition(".")[0] in _DATA_PACKAGES:
            return Description("data")
        if type(value) in (list, tuple, dict) and len(value) > _MAX_ELEMENTS:
            elements = value.values() if isinstance(value, dict) else value
            return Description("data", [("", item) for item in elements if _may_have_code(item)])
        is_array = hasattr(type(value), "nbytes") and hasattr(type(value), "shape")
        if is_array and np.prod(value.shape) > _MAX_ELEMENTS:
            return Description("data")
        return super()._describe_node(node)


def _is_generator(value: Any) -> bool:
    if isinstance(value, np.random.Generator | np.random.RandomState | random.Random):
        return not isinstance(value, random.SystemRandom)
    return (type(value).__module__, type(value).__name__) == ("torch._C", "Generator")


def _may_have_code(item: Any) -> bool:
    """Return whether an element of a long container is a function or a dataset."""
    is_dataset = isinstance(item, Sized) and hasattr(item, "__dict__")
    return callable(item) or (is_dataset and not hasattr(item, "shape"))


def own_generators(value: Any) -> tuple[Any, ...]:
    """Return the random generators that a dataset or transform holds, or that its code reads."""
    walk = _WalkWithoutData()
    walk.hash(value)
    return tuple(walk.generators)


def identify_code(value: Any) -> Identity:
    """Return the identity of a dataset or transform. Its `code` is "" if it cannot be hashed."""
    walk = _WalkWithoutData()
    code = walk.hash(value)
    return Identity(
        code="" if walk.strange else code,
        read=walk.read,
        late=walk.late,
        homes=frozenset(walk.homes),
        compiled=frozenset(walk.compiled),
        strange=walk.strange,
    )
