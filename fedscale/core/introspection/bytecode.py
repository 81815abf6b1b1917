"""Inspect the compiled code of functions and classes."""

from __future__ import annotations

import inspect
import sysconfig
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from functools import cache, cached_property, partial
from types import CodeType, FunctionType, ModuleType

from fedscale.core.introspection.classes import PACKAGE
from fedscale.core.introspection.instructions import disassemble, unknown_instruction
from fedscale.core.introspection.signatures import is_method, signature


def referenced_names(code: CodeType) -> Iterator[str]:
    """Yield the global and attribute names that `code` and its nested functions use."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from referenced_names(constant)


def names_used(cls: type) -> set[str]:
    """Return the attribute and global names that a class's methods and properties refer to."""
    names: set[str] = set()
    for member in vars(cls).values():
        function = getattr(member, "fget", member)  # a property's getter
        if not is_method(function):
            continue
        undecorated = inspect.unwrap(function)
        if inspect.isfunction(undecorated):
            names.update(referenced_names(undecorated.__code__))
    return names


def outside_variables(function: FunctionType) -> Iterator[tuple[str, object]]:
    """Yield the names and values of a function's globals, closure and default arguments."""
    code = function.__code__
    for name in sorted(_global_names(code) & function.__globals__.keys()):
        yield name, function.__globals__[name]
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        if name != "__class__":  # Python adds this variable for `super()`.
            with suppress(ValueError):  # The cell is empty if the variable was never assigned.
                yield name, cell.cell_contents
    for name, parameter in signature(function, follow_wrapped=False).parameters.items():
        if parameter.default is not parameter.empty:
            yield name, parameter.default


def _global_names(code: CodeType) -> set[str]:
    """Return the global names that `code` and its nested functions may read."""
    names = {item.argval for item in disassemble(code) if item.opname == "LOAD_GLOBAL"}
    if unknown_instruction(code):
        names.update(code.co_names)
    nested = (constant for constant in code.co_consts if isinstance(constant, CodeType))
    return names.union(*map(_global_names, nested))


def is_installed(function: FunctionType) -> bool:
    """Return whether a function belongs to fedscale, Python or an installed package."""
    if (function.__module__ or "").partition(".")[0] == PACKAGE:
        return True
    return function.__code__.co_filename.startswith(_library_folders())


@cache
def _library_folders() -> tuple[str, ...]:
    return "<frozen", *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))


def reachable_functions(members: Iterable[object], classes: Sequence[type]) -> list[FunctionType]:
    """Return the functions among `members`, and the user's functions that they may call.

    These are found through variables, and by name among the members of `classes` and of the
    modules and classes that a function refers to.
    """
    found: list[FunctionType] = []
    pending = [function for member in members for function in _functions_of(member)]
    while pending:
        function = pending.pop()
        if function in found:
            continue
        found.append(function)
        names = set(referenced_names(function.__code__))
        for cls in classes:
            for name in sorted(names & vars(cls).keys()):
                pending += _functions_of(vars(cls)[name])
        for _, value in outside_variables(function):
            candidates = [value]
            if isinstance(value, ModuleType | type):
                candidates = [vars(value)[name] for name in sorted(names & vars(value).keys())]
            callees = (callee for member in candidates for callee in _functions_of(member))
            pending += [callee for callee in callees if not is_installed(callee)]
    return found


def _functions_of(member: object) -> list[FunctionType]:
    """Return the function behind a method or property, with and without its decorators."""
    if isinstance(member, property):
        member = member.fget
    elif isinstance(member, cached_property | partial):
        member = member.func
    elif isinstance(member, staticmethod | classmethod):
        member = member.__func__
    if not is_method(member):
        return []
    return [member, *_functions_of(getattr(member, "__wrapped__", None))]
