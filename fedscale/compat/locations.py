"""Translate between the old and current locations of renamed modules, classes and functions.

Old imports need the current location, and run IDs need the old one: the ID of a run with custom
components hashes the qualified names of the fedscale definitions that they use, as release ad9028a
spelled them. Moving a definition therefore changes no run ID as long as `renames` lists it.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

from fedscale.compat.decorators import PACKAGE
from fedscale.compat.renames import RENAMED_MODULES, RENAMED_NAMES

Location = tuple[str, str]
"""A module path below the package, and a qualified name in that module."""

_RELEASED_MODULES = {current: old for old, current in reversed(RENAMED_MODULES.items())}
"""Current module path → its old one. Of several old paths, the first in the table wins."""


def parse_location(text: str) -> Location:
    """Parse "module:name" into (module, name), updating the module path if it has been renamed."""
    module, _, name = text.partition(":")
    return RENAMED_MODULES.get(module, module), name


@cache
def successors() -> dict[Location, Location]:
    """Map the old (module, name) of each renamed function, class or constant to its new one.

    If a whole module was renamed, keys and values both use its new path.
    """
    return {parse_location(old): parse_location(new) for old, new in RENAMED_NAMES.items()}


@cache
def _predecessors() -> dict[Location, Location]:
    """Invert `successors`. Of several old locations, the first in the table wins."""
    return {new: old for old, new in reversed(successors().items())}


def _follow(links: Mapping[Location, Location], location: Location) -> Location:
    """Follow a chain of renames to its end, stopping if it returns to an earlier location."""
    visited = set()
    while location in links and location not in visited:
        visited.add(location)
        location = links[location]
    return location


def current_location(module: str, name: str) -> Location:
    """Return the current (module, name) of a definition that may have been moved or renamed."""
    return _follow(successors(), (RENAMED_MODULES.get(module, module), name))


def stable_module(module: str) -> str:
    """Return a module's path before any renaming, so that run IDs that hash it stay the same."""
    package, _, path = module.partition(".")
    is_renamed = package == PACKAGE and path in _RELEASED_MODULES
    return f"{PACKAGE}.{_RELEASED_MODULES[path]}" if is_renamed else module


def stable_name(module: str, qualname: str) -> str:
    """Return a definition's dotted name before any renaming, which keeps run IDs stable."""
    package, _, path = module.partition(".")
    if package != PACKAGE or not path:
        return f"{module}.{qualname}"
    # A member such as `Class.method` may be listed itself. Otherwise it moves with its class.
    is_listed = (path, qualname) in _predecessors()
    name = qualname if is_listed else qualname.partition(".")[0]
    member_suffix = qualname.removeprefix(name)  # such as ".method", or ""
    # First undo the moves of the definition, and then any renaming of the module that it came from.
    old_path, old_name = _follow(_predecessors(), (path, name))
    old_module = stable_module(f"{PACKAGE}.{old_path}")
    return f"{old_module}.{old_name}{member_suffix}"
