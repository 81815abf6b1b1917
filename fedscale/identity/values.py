"""Break the Python values that custom code uses into a type label and contents, for hashing.

Equal values get the same description in every process. The labels are hashed into run IDs and must
not be reworded.

For example, `[1, f]` becomes `Description("list", [("", 1), ("", f)])`. `walk.Walk` then hashes the
label and describes each child in turn. A child's name, such as "a key", is not hashed: it only
locates the value in warnings, and may be empty.

Installed code, which is that of Python, fedscale and other packages, is hashed by its name alone.
`stable_name` returns a name that does not change when a definition moves.
"""

from __future__ import annotations

import copyreg
import dataclasses
import functools
import hashlib
import os
import re
import sys
import threading
import types
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from pathlib import PurePath
from typing import Any, NamedTuple

import numpy as np
import pydantic

from fedscale.core.keys import is_neutral_addition
from fedscale.identity.hashed_names import stable_name
from fedscale.identity.modules import is_installed_module

STATELESS_PACKAGES = (
    "tqdm",
    "rich",
    "logging",
    "wandb",
    "mlflow",
    "tensorboard",
    "tensorboardX",
    "weakref",
)
"""Packages for logging, progress and caching, whose objects' state does not affect results."""
_LOCKS = (
    type(threading.Lock()), type(threading.RLock()), threading.Condition, threading.Event,
    threading.Semaphore, threading.local, weakref.WeakSet,
)  # fmt: skip
_DESCRIPTORS = (
    types.GetSetDescriptorType, types.MemberDescriptorType, types.MethodDescriptorType,
    types.WrapperDescriptorType, types.ClassMethodDescriptorType,
)  # fmt: skip
_OUTPUT_STREAMS = ("stdout", "stderr", "__stdout__", "__stderr__")
_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]{6,}")


class UnhashableValueError(Exception):
    """Raised for a value that cannot be hashed reproducibly, such as an open file."""


class Description(NamedTuple):
    """A Python value broken down into a label and child values, from which its hash is computed.

    Attributes:
        words: a label with the value's type and scalar properties.
        parts: its children, as (name, value).
        ordered: whether the order of the children matters.
    """

    words: str
    parts: Sequence[tuple[str, Any]] = ()
    ordered: bool = True


class Name(str):
    """A name that is hashed in place of the object it refers to, such as an installed module."""


def encode_scalar(value: Any, folder: str) -> bytes | None:
    """Encode a number, string or None as bytes for hashing; return None for any other value.

    Args:
        value: the value to encode.
        folder: directory of the code that uses it. Paths inside it are made relative.

    Raises:
        UnhashableValueError: the value is a string that contains a memory address.
    """
    cls = type(value)
    if cls is str:
        if " at 0x" in value and _ADDRESS.search(value):
            raise UnhashableValueError(
                "a string in the custom code cannot be part of the run ID because it contains a "
                "memory address, which differs between processes; replace it with a fixed name"
            )
        return b"s" + _relative_to(value, folder).encode("utf-8", "surrogatepass")
    if cls in (int, float, bool, complex, type(None), type(Ellipsis), type(NotImplemented)):
        return f"{cls.__name__[0]}{value!r}".encode()
    if cls is bytes:
        return b"b" + value
    if cls is Name:
        return b"n" + value.encode("utf-8", "surrogatepass")
    return None


def _relative_to(text: str, folder: str) -> str:
    """Replace `folder` at the start of a path by a marker, so that a project can be moved."""
    if len(folder) <= 1:  # the root directory would match every path
        return text
    if text == folder or text.startswith(folder + os.sep):
        return "\0" + text.removeprefix(folder)
    return text


def describe_value(value: Any) -> Description:
    """Break an object into a type label and the values that it contains, so that it can be hashed.

    Scalars, modules, functions and classes are handled by the caller.

    Raises:
        UnhashableValueError: the value cannot be hashed reproducibly.
    """
    cls = type(value)
    # `_DESCRIBERS`, at the end of this file, pairs each common type with one of the `_describe_…`
    # functions below. An object of any other type is described by what pickle would save.
    for described_types, describe in _DESCRIBERS:
        if isinstance(value, described_types):
            return describe(value)
    if cls.__module__.partition(".")[0] in STATELESS_PACKAGES or isinstance(value, _LOCKS):
        # Only the type is hashed.
        return Description(f"silent {cls.__qualname__}")
    if global_name := _global_name(value):
        return Description(f"installed {global_name}")
    return _describe_pickle_state(value)


def _elements(items: Iterable[Any]) -> list[tuple[str, Any]]:
    return [("an element", item) for item in items]


def _entries(pairs: Iterable[tuple[Any, Any]]) -> list[tuple[str, Any]]:
    """Return the keys and values of a mapping as alternating children."""
    children = []
    for key, item in pairs:
        children += [("a key", key), (f"[{_key_label(key)}]", item)]
    return children


def _describe_set(value: Iterable[Any]) -> Description:
    return Description(type(value).__name__, _elements(value), ordered=False)


def _describe_list(value: Sequence[Any]) -> Description:
    if type(value) not in (list, tuple):  # a subclass may have more state
        return _describe_pickle_state(value)
    return Description(type(value).__name__, [("", item) for item in value])


def _describe_dict(value: Mapping[Any, Any]) -> Description:
    if type(value) not in (dict, types.MappingProxyType):
        return _describe_pickle_state(value)
    return Description("dict", _entries(value.items()))


def _key_label(key: Any) -> str:
    """Return a dictionary key as a warning shows it."""
    return repr(key)[:40] if isinstance(key, str | int) else type(key).__name__


def _describe_path(value: PurePath) -> Description:
    return Description("path", [("", str(value))])


def _describe_method(value: types.MethodType) -> Description:
    return Description(
        "method", [(value.__func__.__name__, value.__func__), ("self", value.__self__)]
    )


def _describe_builtin(value: types.BuiltinFunctionType) -> Description:
    """Describe a function written in C, such as `len`, `dict.fromkeys` or `my_list.append`."""
    owner = value.__self__
    if owner is None or isinstance(owner, types.ModuleType):
        return Description(f"installed {value.__module__}.{value.__qualname__}")
    if isinstance(owner, type) and _is_installed_class(owner):
        return Description(f"installed {owner.__module__}.{value.__qualname__}")
    return Description(f"builtin {value.__name__}", [("self", owner)])


def _is_installed_class(cls: type) -> bool:
    # `is_installed_module` takes a module's namespace, for which the name alone stands in here.
    return is_installed_module({"__name__": cls.__module__})


def _describe_property(value: property) -> Description:
    return Description("property", [("get", value.fget), ("set", value.fset), ("del", value.fdel)])


def _describe_field(value: dataclasses.Field[Any]) -> Description:
    return Description("field", [("", value.default), ("", value.default_factory)])


def _describe_pydantic_model(value: pydantic.BaseModel) -> Description:
    # As in the run ID, an optional feature's setting is left out while that feature is off.
    names = [name for name in type(value).model_fields if not is_neutral_addition(value, name)]
    fields = [(f".{name}", vars(value)[name]) for name in sorted(names)]
    # The private state of fedscale's own models is not hashed.
    if not _is_installed_class(type(value)):
        fields += [("", value.__pydantic_private__), ("", value.__pydantic_extra__)]
    return Description("model", [("its class", type(value)), *fields])


def _describe_wrapper(value: Any) -> Description:
    inside = value.func if isinstance(value, functools.cached_property) else value.__wrapped__
    return Description(type(value).__name__, [("", inside)])


def _describe_array(value: np.ndarray) -> Description:
    label = f"array {value.dtype.str} {value.shape}"
    if value.dtype.names:  # a structured array
        return Description(label, [(name, value[name]) for name in value.dtype.names])
    if value.dtype.hasobject:
        return Description(label, _elements(value.ravel().tolist()))
    if type(value) not in (np.ndarray, np.memmap):
        return _describe_pickle_state(value)
    return Description(f"{label} {_hash_array(value)}")


def _hash_array(value: np.ndarray) -> str:
    content = np.ascontiguousarray(value).reshape(-1).view(np.uint8)
    return hashlib.sha256(content.data).hexdigest()


def _describe_numpy_scalar(value: np.generic) -> Description:
    return Description("number", [("", np.asarray(value))])


def _describe_pickle_state(value: Any) -> Description:
    """Describe an object for hashing by what pickle would save: its class, arguments and state."""
    cls = type(value)
    try:
        reduce = copyreg.dispatch_table.get(cls)
        reduced = reduce(value) if reduce else value.__reduce_ex__(4)  # pickle protocol 4
    except Exception:  # unpicklable classes raise many exception types
        raise UnhashableValueError(
            f"an instance of {cls.__qualname__} cannot be hashed because it cannot be pickled"
        ) from None
    if isinstance(reduced, str):  # Pickle would save only the name of a global variable.
        return Description(f"installed {stable_name(cls.__module__, reduced)}")
    # The last three elements of the result of `__reduce_ex__` are optional.
    constructor, arguments, state, items, pairs = (*reduced, None, None, None)[:5]
    children = [("its class", constructor), ("its arguments", arguments), *_attributes(state)]
    children += _elements(items or ())
    children += _entries(pairs or ())
    return Description("object", children)


def _attributes(state: Any) -> Iterator[tuple[str, Any]]:
    """Yield the attributes in an object's pickle state, sorted by name."""
    # An object with `__slots__` has a pair as its state: its `__dict__` and its slots.
    is_pair = isinstance(state, tuple) and len(state) == 2
    groups = state if is_pair else (state,)
    for group in groups:
        if isinstance(group, dict) and all(isinstance(key, str) for key in group):
            yield from ((f".{key}", group[key]) for key in sorted(group))
            # The names of children are not hashed, so the attribute names form a child too.
            yield "", Name(" ".join(sorted(group)))
        else:
            yield "its state", group


def _global_name(value: Any) -> str:
    """Return the qualified name of an installed package's global object, or "" if it is not one."""
    if value is sys.stdin or value is sys.__stdin__:
        return "sys.stdin"
    if any(value is getattr(sys, name) for name in _OUTPUT_STREAMS):
        return "sys.stdout"
    package = type(value).__module__.partition(".")[0]
    if package == "builtins" or not is_installed_module(_namespace(package)):
        return ""
    # Importing a module changes the count, so the cached table is then rebuilt.
    names_by_id = _global_names_by_id(package, module_count=len(sys.modules))
    location = names_by_id.get(id(value), "")
    module, _, name = location.rpartition(":")
    if name and _namespace(module).get(name) is value:  # the cached `id` may have been reused
        return stable_name(module, name)
    return ""


def _namespace(module: str) -> dict[str, Any]:
    return getattr(sys.modules.get(module), "__dict__", {})


@functools.lru_cache(maxsize=32)
def _global_names_by_id(package: str, module_count: int) -> dict[int, str]:
    """Map the `id()` of each global variable in `package` to its "module:name".

    If several modules expose an object, the least nested one is used. `module_count` only serves as
    part of the cache key.
    """
    names_by_id: dict[int, str] = {}
    modules = (module for module in list(sys.modules) if module.partition(".")[0] == package)
    for module in sorted(modules, key=lambda module: (module.count("."), module)):
        for name, value in list(_namespace(module).items()):
            names_by_id.setdefault(id(value), f"{module}:{name}")
    return names_by_id


_DESCRIBERS: tuple[tuple[Any, Callable[[Any], Description]], ...] = (
    (set | frozenset, _describe_set),
    (list | tuple, _describe_list),
    (dict | types.MappingProxyType, _describe_dict),
    (PurePath, _describe_path),
    (types.MethodType, _describe_method),
    (types.BuiltinFunctionType, _describe_builtin),
    (property, _describe_property),
    (dataclasses.Field, _describe_field),
    (pydantic.BaseModel, _describe_pydantic_model),
    (staticmethod | classmethod | functools.cached_property, _describe_wrapper),
    (functools._lru_cache_wrapper, _describe_wrapper),
    (np.ndarray, _describe_array),
    (np.generic, _describe_numpy_scalar),
    (_DESCRIPTORS, lambda descriptor: Description(f"installed {descriptor.__qualname__}")),
    (weakref.ref, lambda reference: Description("weak", [("", reference())])),
)
"""The function that describes each type of value. The first match applies."""
