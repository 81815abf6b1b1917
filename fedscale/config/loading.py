"""Load custom components given as FILE.py:Class or package.module:Class.

A component is a subclass of `Part`, and its hooks are the methods that fedscale calls. `load`
imports the user's module, checks the class, and sets its attribute `origin`, which marks it as
custom. `register_custom_class` checks and marks a class that the user passes as an object.
"""

from __future__ import annotations

import difflib
import hashlib
import importlib
import linecache
import logging
import os
import sys
import types
import warnings
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from fedscale.config.member_names import check_member_names
from fedscale.config.user_errors import locate_user_error
from fedscale.core.introspection.bytecode import names_used
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.part import ConfigError, Origin, Part
from fedscale.identity import modules
from fedscale.identity.files import file_sha256
from fedscale.identity.sources import remember_source

# Silence the notices about missing notebook widgets that Ray and tqdm print on import.
logging.getLogger("ray.widgets.util").setLevel(logging.ERROR)
warnings.filterwarnings("ignore", "IProgress not found")

_EXITS_ON_IMPORT = (
    'this module exits when it is imported; move its script code under `if __name__ == "__main__":`'
)


@dataclass
class _File:
    """A user's file loaded as a module, with the sibling modules it imports.

    Attributes:
        siblings: the modules from the same folder that it has imported so far, by name.
        imported_at_load: the siblings that it imported while it was executed. `siblings` also has
            those that its functions import later.
    """

    module: types.ModuleType
    siblings: dict[str, types.ModuleType] = field(default_factory=dict)
    imported_at_load: tuple[types.ModuleType, ...] = ()

    @property
    def changed(self) -> bool:
        """Whether the user's file or a sibling module it imports has changed since loading."""
        namespaces = [vars(module) for module in (self.module, *self.siblings.values())]
        # `file_sha256` hashes a file as it is now, and the attribute `modules.HASH` holds the
        # hash from the time of loading.
        return any(
            file_sha256(namespace.get("__file__")) != namespace[modules.HASH]
            for namespace in namespaces
        )


_files: dict[str, _File] = {}
"""Loaded files by path. An unmodified file is executed only once."""


def loaded_modules() -> list[types.ModuleType]:
    """Return the modules that were loaded from FILE.py references; `sys.modules` lacks them."""
    return [file.module for file in _files.values()]


def load_module(location: str) -> types.ModuleType:
    """Return the module that FILE.py or package.module names, or raise ConfigError."""
    return _from_file(location) if location.endswith(".py") else _from_package(location)


def load(text: str, base: type[Part]) -> type[Part]:
    """Return the component class named by FILE.py:Class or package.module:Class.

    Args:
        text: the class reference.
        base: the required base class, such as `Merge` for an aggregation rule.

    Raises:
        ConfigError: the class is missing, fails to load, or does not derive from `base`.
    """
    location, _, name = text.rpartition(":")
    if not location or not name.isidentifier():
        raise ConfigError(
            f"this is not a valid reference to a custom class; expected FILE.py:{base.__name__} or "
            f"package.module:{base.__name__}, with the name of your class after the colon"
        )
    module = load_module(location)
    found = getattr(module, name, None)
    if found is None:
        classes = _usable_names(module, base)
        available_classes = (
            f"it has {', '.join(classes)}" if classes else f"it has no fs.{base.__name__}"
        )
        raise ConfigError(
            f"{location} has no {name}; {available_classes}; check the custom class's name in "
            "FILE.py:Class"
        )
    # Some settings also accept other objects, such as a function that builds a model. `class_for`
    # wraps those in a component class and returns None for the rest. `others` describes them.
    cls: Any = found if _is_part(found, base) else base.class_for(found)
    if cls is None or cls is base:
        alternatives = f", {base.others}" if base.others else ""
        raise ConfigError(
            f"{name} is not a subclass of fs.{base.__name__}{alternatives}, so it cannot be used "
            "for this setting; correct its base class or choose another class"
        )
    if "origin" not in vars(cls):  # The class is loaded for the first time.
        _check_custom_class(cls)
        cls.origin = Origin(f"{Path(location).name}:{name}")
        # A hash of the source code of these modules becomes part of the run's ID.
        remember_source(cls, module, *_siblings_at_load(location, module))
    return cls


def _siblings_at_load(location: str, module: types.ModuleType) -> tuple[types.ModuleType, ...]:
    """Return the sibling modules that FILE.py imported on loading; none for package.module."""
    if not location.endswith(".py"):
        return ()
    file = _files.get(vars(module).get("__file__", ""))
    return file.imported_at_load if file else ()


def _usable_names(module: types.ModuleType, base: type[Part]) -> list[str]:
    """List a module's subclasses of `base`, and the objects defined in it that `base` can wrap."""
    return [
        name
        for name, member in vars(module).items()
        if (_is_part(member, base) and member is not base)
        or (getattr(member, "__module__", "") == module.__name__ and base.class_for(member))
    ]


def _check_custom_class(kind: type[Part]) -> None:
    """Raise a ConfigError if fedscale would ignore or misread a member of a user's class."""
    check_member_names(kind)
    if hasattr(kind, "_check_class"):  # An `Algorithm` has further checks of its own.
        kind._check_class()
    _check_overrides_hook(kind)


def _check_overrides_hook(kind: type[Part]) -> None:
    """Reject a custom component class that defines only methods that fedscale never calls.

    This catches misspelled overrides, such as `merg` instead of `merge`. If the class also
    overrides a real method, a likely misspelling causes only a warning.

    Raises:
        ConfigError: lists the unused methods and the closest hook name.
    """
    # The user's classes are `kind` and those of its bases that come before fedscale's first one.
    builtin_bases = [base for base in kind.__mro__ if is_builtin_class(base)]
    custom_bases = kind.__mro__[: kind.__mro__.index(builtin_bases[0])]
    # Collect their public methods and properties, which are the attributes that have `__get__`.
    # The prefix "model_" belongs to pydantic.
    custom_members = {
        name: value
        for base in custom_bases
        for name, value in vars(base).items()
        if hasattr(value, "__get__") and not name.startswith(("_", "model_"))
    }
    method_names = {
        name for name, value in custom_members.items() if isinstance(value, types.FunctionType)
    }
    # The hooks are among the members of fedscale's component classes.
    inherited_names = {
        name for base in builtin_bases if issubclass(base, Part) for name in vars(base)
    }
    overrides_nothing = custom_members.keys().isdisjoint(inherited_names)
    if method_names and overrides_nothing:
        raise _no_hook_error(kind, method_names, inherited_names)

    # A method that overrides nothing and is never called may be a misspelling of a hook that the
    # class does not override. `names_used` returns the names to which a class's code refers.
    hooks_not_overridden = [
        name
        for name in inherited_names - custom_members.keys()
        if callable(getattr(kind, name, None))
    ]
    referenced_names = {name for base in kind.__mro__ for name in names_used(base)}
    unused_methods = method_names - inherited_names - referenced_names
    for method in sorted(unused_methods):
        for hook in difflib.get_close_matches(method, hooks_not_overridden, n=1, cutoff=0.8):
            warnings.warn(
                f"fedscale never calls {kind.__name__}.{method}(); did you mean {hook}()?",
                stacklevel=2,
            )


def _no_hook_error(
    cls: type[Part], method_names: set[str], inherited_names: set[str]
) -> ConfigError:
    """Return the error for a class whose methods override none of the inherited members."""
    first_method = min(method_names)  # Only the alphabetically first one gets a suggestion.
    matches = difflib.get_close_matches(first_method, inherited_names, n=1)
    page = "algorithms" if getattr(cls, "slot", "") == "algorithm" else "components"
    advice = (
        f"did you mean {matches[0]}?"
        if matches
        else f"see docs/reference/{page}.md for the available hooks"
    )
    return ConfigError(
        f"the custom class {cls.__name__} has {', '.join(sorted(method_names))}, which is "
        f"never called because it overrides no method of the base class; {advice}"
    )


def _is_part(value: Any, base: type[Part]) -> bool:
    return isinstance(value, type) and issubclass(value, base)


def _from_file(location: str) -> types.ModuleType:
    """Execute a user's file as a new module, unless it is unchanged since it was last loaded."""
    path = Path(location).expanduser().absolute()
    try:
        content = path.read_bytes()
    except OSError as error:
        raise ConfigError(
            f"{location}: {error.strerror or error}; "
            "check the path of the custom component's Python file"
        ) from None
    if str(path) in _files and not _files[str(path)].changed:
        return _files[str(path)].module

    digest = hashlib.sha256(content).hexdigest()
    module = types.ModuleType(f"{path.stem}_{digest[:12]}")
    file = _File(module)
    # The module carries its siblings and its hash, for the code that detects changes to its source.
    vars(module).update(
        {"__file__": str(path), modules.SIBLINGS: file.siblings, modules.HASH: digest}
    )
    linecache.checkcache(str(path))  # Tracebacks must not quote an earlier version of the file.
    # Pydantic resolves annotations through sys.modules while the classes are created.
    sys.modules[module.__name__] = module
    try:
        # The file may import the modules in its folder, which are collected in `file.siblings`.
        with modules.import_from_folder(str(path.parent), file.siblings):
            try:
                # With `dont_inherit`, the file does not get this module's `__future__` import.
                exec(compile(content, str(path), "exec", dont_inherit=True), vars(module))
            except NameError:
                # An annotation may name a class that is defined further down. This second attempt
                # inherits `from __future__ import annotations`, so annotations are not evaluated.
                exec(compile(content, str(path), "exec"), vars(module))
    except SystemExit:
        raise ConfigError(f"{location}: {_EXITS_ON_IMPORT}") from None
    except Exception as error:
        raise ConfigError(locate_user_error(error, str(path)) or f"{location}: {error}") from None
    finally:
        sys.modules.pop(module.__name__, None)
    file.imported_at_load = tuple(file.siblings.values())
    _files[str(path)] = file
    return module


def _from_package(location: str) -> types.ModuleType:
    """Import a module, which may lie in the working directory."""
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        return importlib.import_module(location)
    except SystemExit:
        raise ConfigError(f"{location}: {_EXITS_ON_IMPORT}") from None
    except Exception as error:
        raise ConfigError(
            f"{location}: {type(error).__name__}: {error}; "
            "check that this module is installed and imports without errors"
        ) from None


def register_custom_class(kind: type[Part]) -> None:
    """Validate a user-defined component class and record where it was loaded from.

    A class that is already registered is left unchanged.

    Raises:
        ConfigError: fedscale would ignore or misread a member of the class.
    """
    if "origin" in vars(kind) or is_builtin_class(kind):
        return
    _check_custom_class(kind)
    # A class that fedscale generates around a user's object, such as a model function, keeps that
    # object in `source`. Such a class cannot be imported, so its origin names no module.
    wraps_user_object = "source" in vars(kind)
    module_is_importable = kind.__module__ in sys.modules and kind.__module__ != "__main__"
    location = f"{kind.__module__}:" if module_is_importable and not wraps_user_object else ""
    kind.origin = Origin(f"{location}{kind.__qualname__}")
