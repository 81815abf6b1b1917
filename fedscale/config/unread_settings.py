"""Find the settings that a custom component inherits from a built-in one, but never reads.

A subclass of `OT` with its own `merge` still has `merge.schedule`, for example. The analysis errs
on one side: a setting counts as read whenever the code might read it.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Sequence
from functools import lru_cache
from types import FunctionType
from typing import TYPE_CHECKING

from fedscale.core.introspection import bytecode
from fedscale.core.introspection.classes import is_builtin_class
from fedscale.core.part import Part, slot_base_class

if TYPE_CHECKING:
    from fedscale.config.run import RunConfig

_READ_BY_ENGINE = {
    "algorithm": {"exchanges", "levels", "own_best_round", "protocol", "refit_before_eval"},
    "attack": set[str](),
    "compression": set[str](),
    "graph": {"edges"},
    "head": {"lam"},
    "local": {"mu"},
    "merge": {"bucket_size"},
    "optimizer": {"beta1", "beta2", "eps", "momentum", "nesterov", "rho"},
    "server": set[str](),
}
"""The slots whose built-in classes read their own settings, each with the exceptions.

The settings of a slot's base class always count as read.
"""
_DECLARATIONS = {"check", "ignored_settings", "search_space", "_warnings"}
"""These hooks may mention a setting, but cannot apply it."""
_GENERATORS = ("pydantic.", "fedscale.algorithms.runtime.")
"""These packages add methods such as `__hash__` to a class, which know none of its settings."""
_REFLECTION = {"__dict__", "content", "flat", "getattr", "model_copy", "model_dump", "vars"}


def unread_settings(run: RunConfig) -> dict[str, Part]:
    """Return the custom component of each setting that no code of the run reads, by dotted key."""
    classes = tuple(type(part) for part in run.own_parts)
    return {
        f"{part.slot}.{name}": part
        for part in run.own_parts
        if part.slot in _READ_BY_ENGINE
        for name in _unread(type(part), classes)
    }


@lru_cache(64)
def _unread(kind: type[Part], custom_classes: tuple[type[Part], ...]) -> tuple[str, ...]:
    built_in = [cls for cls in _subclasses_in_mro(kind) if is_builtin_class(cls)]
    inherited = {name for cls in built_in for name in getattr(cls, "model_fields", ())}
    candidates = inherited - slot_base_class(kind).model_fields.keys()
    candidates -= _READ_BY_ENGINE[kind.slot]
    candidates = {name for name in candidates if not name.endswith("sha256")}
    if not candidates:
        return ()
    methods = _active_methods(kind)
    if any(map(_may_read_all, methods)):
        return ()
    # Another custom component may read the setting through the run's configuration.
    methods += [method for other in custom_classes for method in _active_methods(other)]
    functions = bytecode.reachable_functions(methods, classes=())
    custom_functions = [function for function in functions if not bytecode.is_installed(function)]
    if _REFLECTION & _names_in(custom_functions):
        return ()
    return tuple(sorted(candidates - _names_in(functions)))


def _subclasses_in_mro(kind: type[Part]) -> list[type]:
    """Return a class and its bases, without the slot's base class and what that inherits."""
    return [cls for cls in kind.__mro__ if cls not in slot_base_class(kind).__mro__]


def _active_methods(kind: type[Part]) -> list[FunctionType]:
    """Return the methods that may run. An overridden one does if some method names it."""
    active: dict[str, list[FunctionType]] = {}
    overridden: dict[str, list[FunctionType]] = {}
    for cls in _subclasses_in_mro(kind):
        for name, member in vars(cls).items():
            is_hidden = name in active or name in _DECLARATIONS
            found = overridden if is_hidden else active
            found.setdefault(name, []).extend(_written_function(member))
    methods = [method for own in active.values() for method in own]
    while called := overridden.keys() & _names_in(methods):
        methods += [method for name in called for method in overridden.pop(name)]
    return methods


def _written_function(member: object) -> list[FunctionType]:
    """Return the function behind a method or property, unless a base class has generated it."""
    undecorated = bytecode.reachable_functions([member], classes=())[:1]
    return [
        each
        for each in undecorated
        if not each.__globals__.get("__name__", "").startswith(_GENERATORS)
    ]


def _names_in(functions: Sequence[FunctionType]) -> set[str]:
    return {name for function in functions for name in bytecode.referenced_names(function.__code__)}


def _may_read_all(method: FunctionType) -> bool:
    """Return whether a method passes its instance on or dumps it, or if that is unknown."""
    code = method.__code__
    if {"model_dump", "__dict__"} & {*bytecode.referenced_names(code)}:
        return True
    if not code.co_argcount:
        return True
    try:
        tree = ast.parse(textwrap.dedent(inspect.getsource(code)))
    except OSError, SyntaxError:
        return True
    owners = {node.value for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    uses = (node for node in ast.walk(tree) if isinstance(node, ast.Name))
    return any(node.id == code.co_varnames[0] and node not in owners for node in uses)
