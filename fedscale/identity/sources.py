"""The modules from which custom components were loaded.

A stored run may identify a custom component by the hash of these source files.
"""

from __future__ import annotations

from types import ModuleType
from weakref import WeakKeyDictionary

from fedscale.core.part import Part

loaded_from: WeakKeyDictionary[type, tuple[ModuleType, ...]] = WeakKeyDictionary()


def remember_source(cls: type[Part], *sources: ModuleType) -> None:
    """Remember the modules that define a custom component, so that their source can be hashed.

    `sources` starts with the module of `cls`, followed by the user modules imported with it.
    """
    loaded_from[cls] = sources
