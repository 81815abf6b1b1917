"""Translate between the old and current locations of renamed modules, classes and functions.

Old imports need the current location, which `current_location` returns.

Run IDs need the old location, which `stable_module` and `stable_name` return. The ID of a run with
custom components hashes the qualified names of the fedscale definitions that they use, as release
ad9028a spelled them. Moving a definition therefore changes no run ID as long as the module
`renames` lists the move.
"""

from __future__ import annotations

from collections.abc import Mapping
from functools import cache

from fedscale.compat.decorators import PACKAGE
from fedscale.compat.renames import RENAMED_MODULES, RENAMED_NAMES

Location = tuple[str, str]
"""A module path below the package and a qualified name in it, such as ("data.base", "Data")."""

# `RENAMED_MODULES` maps old module paths to current ones. It is read in reverse, so that of several
# old paths of one module, the first in the table is written last and wins.
_RELEASED_MODULES = {current: old for old, current in reversed(RENAMED_MODULES.items())}
"""The old path of each renamed module, by its current path."""


def parse_location(text: str) -> Location:
    """Parse "module:name" into (module, name), updating the module path if it has been renamed."""
    module, _, name = text.partition(":")
    return RENAMED_MODULES.get(module, module), name


@cache
def successors() -> dict[Location, Location]:
    """Map the old (module, name) of each renamed function, class or constant to its new one.

    If a whole module was renamed, keys and values both use its new path.
    """
    # `RENAMED_NAMES` lists single definitions, as in "engine.api:load_run": "_saved.runs:load_run".
    # If the module `engine.api` were renamed as well, the key here would have the module's new path
    # together with the old name `load_run`.
    return {parse_location(old): parse_location(new) for old, new in RENAMED_NAMES.items()}


@cache
def _predecessors() -> dict[Location, Location]:
    """Map each new location to its old one. Of several old ones, the first in the table wins."""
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
    current_module = RENAMED_MODULES.get(module, module)
    return _follow(successors(), (current_module, name))


def stable_module(module: str) -> str:
    """Return a module's path before any renaming, so that run IDs that hash it stay the same."""
    # Here and in `stable_name`, `module` includes the package, as in "fedscale.data.base".
    package, _, path = module.partition(".")
    is_renamed = package == PACKAGE and path in _RELEASED_MODULES
    return f"{PACKAGE}.{_RELEASED_MODULES[path]}" if is_renamed else module


def stable_name(module: str, qualname: str) -> str:
    """Return a definition's dotted name before any renaming, which keeps run IDs stable."""
    package, _, path = module.partition(".")
    if package != PACKAGE or not path:  # The tables cover only the package's submodules.
        return f"{module}.{qualname}"

    # The table may list a member such as `Class.method` itself. Otherwise, the member has moved
    # with its class, so "Class" is looked up, and ".method" is appended to the result.
    if (path, qualname) in _predecessors():
        name = qualname
        member_suffix = ""
    else:
        name = qualname.partition(".")[0]
        member_suffix = qualname.removeprefix(name)

    # First undo the moves of the definition, and then any renaming of the module that it came from.
    old_path, old_name = _follow(_predecessors(), (path, name))
    old_module = stable_module(f"{PACKAGE}.{old_path}")
    return f"{old_module}.{old_name}{member_suffix}"
