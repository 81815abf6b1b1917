"""Hash a custom component's source text in the way that an older release (ff312ef) did.

Recomputing the hash shows whether a component is unchanged since that release stored a run. The
text that is hashed here must therefore never change.

A component (`Part`) is a replaceable class, and its slot is its kind, such as "merge". A run's ID
includes a hash of each custom component, stored as the setting `code`. Today that hash comes from
`identify`, whereas the old one covered whole files or, in a script, the source of the definitions.
"""

from __future__ import annotations

import hashlib
import inspect
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any, NamedTuple

import numpy as np

from fedscale.core.introspection.bytecode import referenced_names
from fedscale.core.introspection.signatures import own_annotations
from fedscale.core.keys import LATER
from fedscale.core.part import Part
from fedscale.identity import modules
from fedscale.identity.files import file_sha256
from fedscale.identity.fingerprint import identify
from fedscale.identity.sources import loaded_from

SOURCE_HASH_LENGTH = 12
"""The hexadecimal digits of such a hash, which are fewer than those of a current one."""
_HASHED_GLOBALS = (type, FunctionType, BuiltinFunctionType, ModuleType, int, float, str)
"""The types of global variables, other than containers, that count as covered by the old hash."""


class SourceHash(NamedTuple):
    """The hash of a custom component's source text, as release ff312ef computed it.

    `is_complete` tells whether the hashed text includes all the code that the component uses.
    """

    code: str
    is_complete: bool


def source_hash(cls: type[Part]) -> SourceHash:
    """Hash a custom component's source as the older release ff312ef did, to find its saved runs."""
    hasher = _Hasher()
    code = hasher.hash_component(cls)
    identity = identify(cls)
    # Today's analysis lists the modules that define the reachable code (`homes`), those whose
    # attributes it reads (`read`), and those that it imports inside functions (`late`).
    used_modules = (*identity.homes, *identity.read, *identity.late)
    used_packages = {name.partition(".")[0] for name in used_modules}
    # The hash is incomplete if it missed one of the user's packages or a global variable.
    unhashed = {name for name in used_packages - hasher.packages if not _is_library(name)}
    return SourceHash(code, is_complete=not unhashed and not hasher.skipped_values)


class _Hasher:
    """Hashes a custom component's source text as an older release did, to find its saved runs.

    It also records which packages were hashed and whether any global value had to be skipped.
    """

    def __init__(self) -> None:
        self.packages: set[str] = set()
        self.skipped_values = False

    def hash_component(self, cls: type[Part]) -> str:
        """Return a component's hash, whose source depends on how the class was defined."""
        # `loaded_from` has the classes that a setting named as FILE.py:Class or module:Class. It
        # maps each to its module, followed by the user's modules that the file imported.
        if sources := loaded_from.get(cls):
            return self._hash_loaded_files(sources)
        # `__made__` marks a class that fedscale generated to wrap the user's function or model.
        # The wrapped object is the only element of the tuple `source`, and is what is hashed.
        if "__made__" in vars(cls):
            return self._hash_wrapped_object(vars(cls)["source"][0])
        if _is_script(cls):
            return _hash_lines(self._script_texts(cls))
        package_hash = self._hash_package(cls.__module__)
        if "<locals>" in cls.__qualname__:  # A class inside a function also depends on its closure.
            return _hash_lines([package_hash, *self._script_texts(cls)])
        return package_hash

    def _hash_loaded_files(self, sources: Sequence[ModuleType]) -> str:
        """Return the hash of a class that a setting has named, given its modules."""
        # When fedscale loads a user's file, it stores the file's hash in the module attribute whose
        # name is `modules.HASH`. A module that was imported normally lacks it.
        own_module = sources[0]
        if modules.HASH not in vars(own_module):
            return self._hash_package(own_module.__name__)
        self.packages |= {module.__name__.partition(".")[0] for module in sources}
        file_hashes = (vars(module)[modules.HASH] for module in sources)
        # The hash is "" for a module without a readable file.
        return _combine_digests(file_hash for file_hash in file_hashes if file_hash)

    def _hash_wrapped_object(self, wrapped: Any) -> str:
        """Return the hash of a user's function or model."""
        items = _items_to_hash(wrapped)  # Each is a finished text, a class or a function.
        texts = {item if isinstance(item, str) else self._definition_text(item) for item in items}
        return _hash_lines(sorted(texts))

    def _definition_text(self, item: Any) -> str:
        """Return the text that stands for a class or function, such as a layer of a model."""
        if _is_script(item):
            return "\n".join(self._script_texts(item))
        if _is_library(item.__module__):
            return f"{item.__module__}.{item.__qualname__}"
        return self._hash_package(item.__module__)

    def _hash_package(self, module_name: str) -> str:
        """Return the hash of all files in a module's top-level package."""
        top_name = module_name.partition(".")[0]
        self.packages.add(top_name)
        # The file of the top-level package is preferred, but a namespace package has none.
        top_file = getattr(sys.modules.get(top_name), "__file__", None)
        file = Path(top_file or getattr(sys.modules.get(module_name), "__file__", None) or "")
        paths = file.parent.rglob("*.py") if file.name == "__init__.py" else [file]
        return _combine_digests(file_sha256(str(path)) for path in paths)

    def _script_texts(self, root: Any) -> list[str]:
        """Return the texts to hash for `root`, a class or function defined in a user's script.

        They describe `root` and the functions, classes and constants of that script that it uses.
        """
        self.packages.add(root.__module__)
        # A depth-first search goes from classes to their members and bases, and from functions to
        # their globals and closures. It ignores classes and functions of other modules.
        texts: set[str] = set()
        pending = [root]
        visited: set[int] = set()
        while pending:
            item = pending.pop()
            if id(item) in visited:
                continue
            visited.add(id(item))
            if isinstance(item, type) and item.__module__ == root.__module__:
                texts.add(f"{item.__qualname__} {_fields(item)}")
                pending += [*_members(item), *item.__bases__]
            elif isinstance(item, staticmethod | classmethod):
                pending.append(item.__func__)
            elif isinstance(item, property):
                pending.append(item.fget)
            elif isinstance(item, FunctionType) and item.__module__ == root.__module__:
                texts |= {_source(item), *_bound_values(item)}
                container_texts, other_globals = self._globals_used_by(item)
                texts.update(container_texts)
                pending += other_globals
                pending += [cell.cell_contents for cell in item.__closure__ or ()]
            elif isinstance(item, bool | int | float | str):
                texts.add(repr(item))
        return sorted(texts)

    def _globals_used_by(self, function: FunctionType) -> tuple[list[str], list[Any]]:
        """Return the texts of the global containers that a function uses, and its other globals.

        A global of a type that the old hash did not cover is left out, and sets `skipped_values`.
        """
        container_texts = []
        other_globals: list[Any] = []
        for name in referenced_names(function.__code__):
            value = function.__globals__.get(name)  # None for names that are not globals
            if isinstance(value, list | tuple | dict | set):
                container_texts.append(_text(value))
            elif isinstance(value, _HASHED_GLOBALS):
                other_globals.append(value)
            elif value is not None:
                self.skipped_values = True
        return container_texts, other_globals


def _is_script(item: Any) -> bool:
    """Return whether a class or function comes from a script, not from an importable module."""
    return item.__module__ == "__main__" or item.__module__ not in sys.modules


def _is_library(module_name: str) -> bool:
    """Return whether a module belongs to an installed package, and not to the user's own code."""
    if module_name not in sys.modules:
        return False
    return modules.is_installed_module(vars(sys.modules[module_name]))


def _hash_lines(lines: Iterable[str]) -> str:
    return hashlib.sha256("\n".join(lines).encode()).hexdigest()[:SOURCE_HASH_LENGTH]


def _combine_digests(digests: Iterable[str]) -> str:
    """Return one hash for the digests of several files, whatever their order."""
    ordered = sorted(digests)
    if len(ordered) == 1:
        return ordered[0][:SOURCE_HASH_LENGTH]
    return _hash_lines(["".join(ordered)])


def _fields(cls: Any) -> list[tuple[str, str]]:
    """Describe a class's settings, without the inherited ones that later releases added."""
    slot = getattr(cls, "slot", "")
    described = []
    for name, field in getattr(cls, "model_fields", {}).items():
        is_inherited = name not in own_annotations(cls)
        # `LATER` has the keys of the settings that were added after the first release.
        if is_inherited and f"{slot}.{name}" in LATER:
            continue
        described.append((name, repr(field)))
    return described


def _items_to_hash(wrapped: Any) -> Iterator[Any]:
    """Yield the texts, classes and functions that identify the object that a component wraps."""
    if isinstance(wrapped, FunctionType):
        yield wrapped
        yield from _bound_values(wrapped)
    elif isinstance(wrapped, str | type):
        yield wrapped
    elif hasattr(wrapped, "named_modules"):
        yield from _describe_model(wrapped)


def _describe_model(model: Any) -> Iterator[Any]:
    """Yield the class of each layer of an `nn.Module`, and texts for its attributes and weights."""
    for name, layer in model.named_modules():
        constants = {
            key: value
            for key, value in vars(layer).items()
            if isinstance(value, int | float | str | tuple)
        }
        constants["training"] = 0  # Training and evaluation mode must give the same hash.
        yield type(layer)
        yield f"{name} {type(layer).__qualname__} {sorted(constants.items())}"
        for key, value in vars(layer).items():
            if isinstance(value, FunctionType | BuiltinFunctionType):
                yield f"{name} {key}={_text(value)}"
    for name, value in model.state_dict().items():
        array = value.detach().cpu().contiguous().numpy()
        yield f"{name} {array.dtype} {hashlib.sha256(array.tobytes()).hexdigest()}"


def _members(cls: type) -> list[Any]:
    """Return a class's attributes as Python 3.12 has them; ff312ef never ran on this Python."""
    generated = "__annotate_func__", "__firstlineno__"
    return [value for name, value in vars(cls).items() if name not in generated]


def _source(function: FunctionType) -> str:
    try:
        return inspect.getsource(function)
    except OSError, TypeError:  # The source is unavailable, so the bytecode stands in for it.
        return repr((function.__code__.co_code, function.__code__.co_consts))


def _bound_values(function: FunctionType) -> list[str]:
    """Return a function's default arguments and closure variables as `name=value` strings."""
    cells = zip(function.__code__.co_freevars, function.__closure__ or (), strict=True)
    # Positional defaults are named by their index. `__class__` is the cell that `super()` uses.
    values = [
        *enumerate(function.__defaults__ or ()),
        *(function.__kwdefaults__ or {}).items(),
        *((name, cell.cell_contents) for name, cell in cells if name != "__class__"),
    ]
    return [f"{name}={_text(value)}" for name, value in values]


def _text(value: Any) -> str:
    """Describe a value without memory addresses, so that every process gets the same text."""
    if isinstance(value, set | frozenset):
        return "{" + ", ".join(sorted(map(_text, value))) + "}"
    if isinstance(value, list | tuple):
        return f"({', '.join(map(_text, value))})"
    if isinstance(value, dict):
        items = (f"{_text(key)}: {_text(item)}" for key, item in value.items())
        return "{" + ", ".join(items) + "}"
    if hasattr(value, "__array__") and hasattr(value, "dtype"):
        array = np.ascontiguousarray(value.detach().cpu() if hasattr(value, "detach") else value)
        return f"{array.dtype}{array.shape} {hashlib.sha256(array.tobytes()).hexdigest()}"
    text = repr(value)
    if " at 0x" in text:
        text = type(value).__qualname__
    # Functions and classes are described by their names, and other values by `text`.
    return getattr(value, "__qualname__", text)


def has_same_source(component: type[Part], stored_hash: str) -> bool:
    """Return whether `stored_hash` is a source hash, and that of this class."""
    return len(stored_hash) == SOURCE_HASH_LENGTH and source_hash(component).code == stored_hash
