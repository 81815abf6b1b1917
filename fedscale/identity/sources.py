"""The modules from which custom components were loaded, which `compat._source_hash` reads.

A custom component is a user's subclass of `Part`. Earlier releases put a hash of its source files
into the run ID, and recognizing their results still needs that hash.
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
