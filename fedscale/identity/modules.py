"""Distinguish the user's Python modules from installed ones, and import them in isolation.

The distinction matters because the user's code is hashed into run IDs, whereas an installed module
counts only by its name. Here, "installed" also covers the standard library and fedscale itself.

A custom component's file can import other files in its folder, its siblings, as a script can. It
can also import those in the working directory. None of them stays in `sys.modules`, so two folders
may each have their own `helpers.py`.
"""

from __future__ import annotations

import csv
import importlib
import importlib.util
import os
import pkgutil
import sys
import sysconfig
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache
from importlib.machinery import EXTENSION_SUFFIXES
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

from fedscale.core.install import PACKAGE_FOLDER
from fedscale.core.introspection.bytecode import referenced_names
from fedscale.core.introspection.classes import PACKAGE
from fedscale.identity.code import IMPORTS
from fedscale.identity.files import cached_file_sha256, file_sha256

SIBLINGS = "__fedscale_beside__"
"""The name of an attribute that fedscale adds to each module that it loads from a user's folder.
The attribute holds the modules that have been imported from that folder, by name."""
HASH = "__fedscale_hash__"
"""The name of a second such attribute, which holds the hash that the module's source file had when
it was loaded. `config.loading` compares it with the current hash to detect edits."""
_STDLIB_FOLDERS = tuple(
    os.path.join(os.path.realpath(sysconfig.get_path(kind)), "")  # "" adds a trailing separator.
    for kind in ("stdlib", "platstdlib")
)
_PACKAGE_DIRECTORIES = {"site-packages", "dist-packages"}
_COMPILED = tuple(EXTENSION_SUFFIXES)


@lru_cache(maxsize=65536)
def _installed(name: str, file: str) -> bool:
    """Return whether the module `name` in `file` is part of fedscale, Python or a package.

    Either argument may be "" if it is unknown.
    """
    top_name = name.partition(".")[0]
    if top_name == PACKAGE:  # A checkout of fedscale may be outside site-packages.
        return True
    if not file:  # Python's built-in modules have no file, and neither has a notebook's `__main__`.
        return top_name in sys.stdlib_module_names and top_name != "__main__"
    if _PACKAGE_DIRECTORIES.intersection(Path(file).parts):
        return True
    if os.path.realpath(file).startswith(_STDLIB_FOLDERS):
        return True
    # `pip install --target` installs into a folder of any name, which may also hold user code.
    path = Path(os.path.abspath(file))
    return any(str(path.relative_to(folder)) in _recorded_paths(folder) for folder in path.parents)


@lru_cache(maxsize=4096)
def _recorded_paths(folder: Path) -> frozenset[str]:
    """Return the files that installers have put into `folder`, and the folders that hold them."""
    paths: set[str] = set()
    with suppress(OSError, csv.Error):
        for record in folder.glob("*.dist-info/RECORD"):
            lines = record.read_text(encoding="utf-8", errors="replace").splitlines()
            for path, *_ in filter(None, csv.reader(lines)):
                ancestor = path
                while ancestor and ancestor not in paths:
                    paths.add(ancestor)
                    ancestor = os.path.dirname(ancestor)
    return frozenset(paths)


def is_installed_module(space: Mapping[str, Any]) -> bool:
    """Return whether a module belongs to an installed package, Python or fedscale.

    Args:
        space: the module's namespace, `vars(module)` or `function.__globals__`.
    """
    path = next(iter(space.get("__path__") or ()), "")  # namespace packages have no __file__
    return _installed(str(space.get("__name__") or ""), str(space.get("__file__") or path))


def is_users_file(file: str) -> bool:
    """Return whether a file is user code rather than part of Python or an installed package."""
    if file.startswith("<"):  # Code without a file has a placeholder such as "<string>".
        return False
    fedscale_folder = os.path.join(PACKAGE_FOLDER, "")
    if file.startswith(fedscale_folder):
        return False
    return not _installed("", file)


def compiled_module_hash(value: Any) -> tuple[str, str] | None:
    """Return the name and file hash of a user's compiled extension module, or None.

    Args:
        value: the module, or a class or function defined in it.
    """
    is_module = isinstance(value, ModuleType)
    name = value.__name__ if is_module else getattr(value, "__module__", None)
    module = sys.modules.get(name) if isinstance(name, str) else None
    file = str(getattr(module, "__file__", None) or "")
    if module is None or not file.endswith(_COMPILED) or is_installed_module(vars(module)):
        return None
    is_definition = is_module or isinstance(value, type) or hasattr(value, "__qualname__")
    if not is_definition:
        return None  # `value` is an instance, which the caller hashes by its class and state.
    return module.__name__, cached_file_sha256(file)


def folder_of(space: Mapping[str, Any]) -> str:
    """Return the folder of a module's file, or the working directory for a notebook."""
    file = space.get("__file__")
    return os.path.dirname(os.path.abspath(str(file))) if file else os.getcwd()


def resolve_import(name: str, level: int, space: Mapping[str, Any]) -> ModuleType | str:
    """Resolve an import statement inside a function, importing the module if it is user code.

    The code that hashes a user's function calls this, so that the hash also covers the modules that
    the function imports in its body.

    Args:
        name: the module name as written.
        level: number of leading dots.
        space: the function's global namespace.

    Returns:
        The user module, or only the name of an installed or missing module.
    """
    if level > 0:
        try:
            package = str(space.get("__package__") or space.get("__name__"))
            name = importlib.util.resolve_name("." * level + name, package)
        except ImportError:
            return name
    siblings: dict[str, ModuleType] | None = space.get(SIBLINGS)
    if siblings is None:  # The function's module was imported normally, not loaded by fedscale.
        return _import(name)
    if name in siblings:
        return siblings[name]
    with import_from_folder(folder_of(space), siblings):
        return _import(name)


def _import(name: str) -> ModuleType | str:
    """Import a user's module; return only the name of an installed, missing or failing one."""
    try:
        # Importing an installed package may take seconds, so its location is checked first.
        if name not in sys.modules and _is_missing_or_installed(name):
            return name
        module = importlib.import_module(name)
    except Exception, SystemExit:  # The error appears when the user's function runs the import.
        return name
    return name if is_installed_module(vars(module)) else module


def _is_missing_or_installed(name: str) -> bool:
    """Return whether a module's top-level package is missing or installed, without importing it."""
    spec = importlib.util.find_spec(name.partition(".")[0])
    if spec is None:
        return True
    if spec.has_location and spec.origin:
        return _installed(spec.name, spec.origin)
    # A namespace package has only folders, and a built-in module has no location at all.
    first_folder = next(iter(spec.submodule_search_locations or ()), "")
    return _installed(spec.name, first_folder)


@contextmanager
def import_from_folder(folder: str, own: dict[str, ModuleType]) -> Iterator[None]:
    """Resolve imports as a script in `folder` would, then restore `sys.modules`.

    Args:
        folder: the directory to search first. The working directory is searched last.
        own: the modules that were already imported from it, by name. The modules that the `with`
            block imports from the folder are added to this dict.
    """
    path = Path(folder)
    previous_flag = sys.dont_write_bytecode
    # A .pyc file records its source's modification time in whole seconds, so it could hide an edit.
    sys.dont_write_bytecode = True
    # Set aside the user's modules from other folders whose names also exist in this one.
    local_names = _module_names(path)
    hidden = {
        name: sys.modules.pop(name)
        for name, module in list(sys.modules.items())
        if name.partition(".")[0] in local_names and _shadows(name, module, path)
    }
    sys.modules.update(own)
    before = set(sys.modules)
    sys.path.insert(0, folder)
    importlib.invalidate_caches()
    imported: dict[str, ModuleType] = {}
    try:
        with _searching_last([], imported):
            yield
    finally:
        sys.dont_write_bytecode = previous_flag
        if folder in sys.path:
            sys.path.remove(folder)
        # Record the modules that the block imported from the folder, before they are unregistered.
        for name in set(sys.modules) - before:
            if _is_users_module_in(sys.modules[name], path):
                imported[name] = sys.modules[name]
        for module in imported.values():
            source_hash = file_sha256(getattr(module, "__file__", None))
            vars(module).update({SIBLINGS: own, HASH: source_hash})
        own.update(imported)
        for name in own:
            sys.modules.pop(name, None)
        sys.modules.update(hidden)


@contextmanager
def _searching_last(folders: Iterable[str], imported: dict[str, ModuleType]) -> Iterator[None]:
    """Append `folders` and the working directory to `sys.path` for the duration of a block.

    The modules that the block has found there are added to `imported`.
    """
    candidates = list(folders)
    searched = set(sys.path)
    with suppress(FileNotFoundError):  # The working directory may have been deleted.
        candidates.append(os.getcwd())
        searched.update(map(os.path.abspath, sys.path))
    added = [folder for folder in candidates if folder not in searched]
    before = set(sys.modules)
    sys.path += added
    try:
        yield
    finally:
        for folder in added:
            for name in set(sys.modules) - before:
                if _was_found_in(name, Path(folder)):
                    imported[name] = sys.modules[name]
            if folder in sys.path:
                sys.path.remove(folder)


def _was_found_in(name: str, folder: Path) -> bool:
    """Return whether a loaded module, or its top-level package, lies directly in `folder`."""
    return _has_module(folder, name) and _is_users_module_in(sys.modules[name], folder)


def _module_names(folder: Path) -> set[str]:
    """Return the names that may be those of modules or packages in `folder`."""
    try:
        return {entry.name.removesuffix(".py") for entry in folder.iterdir()}
    except OSError:
        return set()


def _has_module(folder: Path, name: str) -> bool:
    top_name = name.partition(".")[0]
    return (folder / f"{top_name}.py").is_file() or (folder / top_name).is_dir()


@contextmanager
def computed_imports(functions: Iterable[FunctionType]) -> Iterator[None]:
    """Let the functions of loaded files import their siblings by names computed at run time."""
    folders = {
        folder_of(function.__globals__)
        for function in functions
        if SIBLINGS in function.__globals__
        and not set(IMPORTS).isdisjoint(referenced_names(function.__code__))
    }
    names = [module.name for folder in folders for module in pkgutil.iter_modules([folder])]
    # With equal names in two folders, a function could silently get the other folder's module.
    if not folders or len(set(names)) < len(names):
        yield
        return
    imported: dict[str, ModuleType] = {}
    importlib.invalidate_caches()
    try:
        with _searching_last(sorted(folders), imported):
            yield
    finally:
        for name in imported:
            sys.modules.pop(name, None)


def _shadows(name: str, module: ModuleType, folder: Path) -> bool:
    """Return whether an imported user module hides a module of the same name in `folder`."""
    top_name = name.partition(".")[0]
    if top_name == "__main__":
        return False
    if not isinstance(module, ModuleType) or is_installed_module(vars(module)):
        return False
    return _has_module(folder, name) and not _is_users_module_in(module, folder)


def _is_users_module_in(module: Any, folder: Path) -> bool:
    """Return whether an entry of `sys.modules` is a user's module from `folder` or below it."""
    if not isinstance(module, ModuleType) or is_installed_module(vars(module)):
        return False
    file = getattr(module, "__file__", None) or next(iter(getattr(module, "__path__", ())), None)
    return file is not None and folder in Path(str(file)).parents


@contextmanager
def register_modules(modules: Mapping[str, ModuleType]) -> Iterator[None]:
    """Temporarily register modules in `sys.modules`, so that imports in functions find them."""
    before = {name: sys.modules.get(name) for name in modules}
    sys.modules.update(modules)
    try:
        yield
    finally:
        for name, module in before.items():
            if module is None:
                sys.modules.pop(name, None)
            else:
                sys.modules[name] = module
