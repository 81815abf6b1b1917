"""Call a user's component without a lasting effect on its variables.

A metric may keep state, such as the best score so far. Its calls on single sites must not change
that state, so they run on copies of it.
"""

from __future__ import annotations

import sys
import sysconfig
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from copy import deepcopy
from functools import partial
from types import FunctionType, ModuleType
from typing import NamedTuple

from fedscale.core.factories import CallableComponent
from fedscale.core.introspection import bytecode
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.part import Part

_STATELESS_PACKAGES = ("fedscale.", "pydantic.", "sklearn.")
_UNSET = object()
_CODE = type | FunctionType | ModuleType | property | classmethod | staticmethod


class _Variable(NamedTuple):
    """An item of a namespace such as a module's globals, or an attribute of any other owner."""

    owner: object
    name: str

    def get(self) -> object:
        if isinstance(self.owner, dict):
            return self.owner.get(self.name, _UNSET)
        if isinstance(self.owner, type):
            return vars(self.owner).get(self.name, _UNSET)
        with suppress(ValueError):  # A closure's cell can be empty.
            return getattr(self.owner, self.name)
        return _UNSET

    def set(self, value: object) -> None:
        if value is self.get():
            return
        if isinstance(self.owner, dict):
            if value is _UNSET:
                del self.owner[self.name]
            else:
                self.owner[self.name] = value
        elif value is _UNSET:
            delattr(self.owner, self.name)
        else:
            setattr(self.owner, self.name, value)


@contextmanager
def copied_variables(part: Part) -> Iterator[bool]:
    """Replace a component's variables by copies in the `with` block; yield whether it has any.

    This covers its attributes, and the globals, closures and default arguments of the user's
    functions that it calls. A value that cannot be copied, such as an open file, stays shared.
    """
    originals = [(variable, variable.get()) for variable in _variables(part)]
    copies: dict[int, object] = {}  # Variables that share a value also share its copy.
    has_state = False
    with ExitStack() as restore:
        for variable, value in originals:
            restore.callback(variable.set, value)
            if value is not _UNSET and not isinstance(value, _CODE):
                has_state = True
                with suppress(Exception):
                    variable.set(deepcopy(value, copies))
        yield has_state


def _variables(part: Part) -> Iterator[_Variable]:
    bases = type(part).__mro__
    classes = [cls for cls in bases if not is_builtin_class(cls) and cls not in Part.__mro__]
    members = [member for cls in classes for member in vars(cls).values()]
    members += part.source if isinstance(part, CallableComponent) else ()
    functions = [
        function
        for function in bytecode.reachable_functions(members, classes)
        if not function.__globals__.get("__name__", "").startswith(_STATELESS_PACKAGES)
    ]

    owners: list[object] = [vars(part), part.__pydantic_private__, *classes]
    names: set[str] = set()
    for function in functions:
        names.update(bytecode.referenced_names(function.__code__))
        owners += [function.__globals__, vars(function)]
        for _, value in bytecode.outside_variables(function):
            if isinstance(value, ModuleType | type) and not _is_installed(value):
                owners.append(value if isinstance(value, type) else vars(value))
        yield from (_Variable(cell, "cell_contents") for cell in function.__closure__ or ())
        for defaults in ("__defaults__", "__kwdefaults__"):
            if getattr(function, defaults):
                yield _Variable(function, defaults)
    for member in members:
        if isinstance(member, partial):
            yield from (_Variable(member.keywords, name) for name in member.keywords)
    for owner in {id(owner): owner for owner in owners if owner is not None}.values():
        yield from (_Variable(owner, name) for name in names if not name.startswith("__"))


def _is_installed(value: ModuleType | type) -> bool:
    """Return whether a module or class belongs to fedscale, Python or an installed package."""
    name = value.__name__ if isinstance(value, ModuleType) else value.__module__
    if name.partition(".")[0] in ("fedscale", *sys.builtin_module_names):
        return True
    path = str(getattr(sys.modules.get(name), "__file__", ""))
    return path.startswith(tuple(map(sysconfig.get_path, ("stdlib", "purelib", "platlib"))))
