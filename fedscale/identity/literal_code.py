"""Decide whether the text of a component's files determines all values that the component uses.

A stored use may have the hashes of these files, but no portable hash. Equal files prove equal
code only if no value comes from elsewhere, such as an environment variable or a function's
argument. Whatever this module does not recognize counts as such a value.
"""

from __future__ import annotations

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator
from types import BuiltinFunctionType, FunctionType, ModuleType

from fedscale.core.introspection.bytecode import referenced_names
from fedscale.identity.classes import hashed_members
from fedscale.identity.fingerprint import walked
from fedscale.identity.values import Name
from fedscale.identity.walk import Global, is_importable_from_package

_CODE = type | FunctionType | BuiltinFunctionType | ModuleType | Name
_METHODS = FunctionType | property | staticmethod | classmethod
_FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef


class LiteralCode:
    """The code that a component reaches, together with the `sources` of its modules."""

    def __init__(self, component: type, sources: Iterable[bytes]) -> None:
        self._walk = walked(component)
        reached = [node.value for node in self._walk.nodes]
        self._classes = [
            cls for cls in reached if isinstance(cls, type) and not is_importable_from_package(cls)
        ]
        self._functions = self._walk._user_functions()
        self._statements = [statement for text in sources for statement in ast.parse(text).body]

    @property
    def constants(self) -> list[tuple[str, object]]:
        """The global variables that the functions read, except for functions and classes."""
        parts = (self._walk._describe_function(function).parts for function in self._functions)
        variables = [part for children in parts for part in children if type(part[1]) is Global]
        return [(name, read.value) for name, read in variables if not isinstance(read.value, _CODE)]

    def is_determined(self) -> bool:
        """Return whether importing the files gives this component in every process."""
        definitions: list[type | FunctionType] = [*self._classes, *self._functions]
        if self._walk.strange or any("<" in value.__qualname__ for value in definitions):
            return False
        literals = defaultdict(list)
        for name, value in _literal_assignments(self._statements):
            literals[name].append(repr(value))
        variables = [*self.constants, *self._class_attributes()]
        if any(repr(value) not in literals[name] for name, value in variables):
            return False

        changeable = {name for name, _ in variables}
        # These names are used, so no other statement than a declaration may set or change them.
        used = changeable | {value.__name__ for value in definitions}
        for function in self._functions:
            used.update(referenced_names(function.__code__))
        for statement in self._statements:
            if getattr(statement, "name", None) in used:
                used.update(_names_in_headers(statement))
        return all(
            _is_declaration(statement) or not _may_affect(statement, used, changeable)
            for statement in self._statements
        )

    def _class_attributes(self) -> Iterator[tuple[str, object]]:
        for cls in self._classes:
            if "__made__" in vars(cls):  # fedscale has generated it around the user's object.
                wrapped = vars(cls)["source"][0]
                if not isinstance(wrapped, type | FunctionType):
                    yield "", wrapped
                continue
            members = hashed_members(cls).items()
            yield from ((name, value) for name, value in members if not isinstance(value, _METHODS))


def _literal_assignments(statements: Iterable[ast.stmt]) -> Iterator[tuple[str, object]]:
    for statement in statements:
        if isinstance(statement, ast.ClassDef):
            yield from _literal_assignments(statement.body)
        if not isinstance(statement, ast.Assign | ast.AnnAssign):
            continue
        if statement.value and _is_literal(statement.value):
            value = ast.literal_eval(statement.value)
            yield from ((name, value) for name in _set_names(statement))


def _is_literal(expression: ast.expr) -> bool:
    try:
        ast.literal_eval(expression)
    except ValueError, TypeError:
        return False
    return True


def _is_fixed(expression: ast.expr | None) -> bool:
    """Return whether an expression is absent, a literal, or pydantic's `Field` of literals."""
    if isinstance(expression, ast.Call) and ast.unparse(expression.func).endswith("Field"):
        return _has_literal_arguments(expression)
    return expression is None or _is_literal(expression)


def _has_literal_arguments(call: ast.Call) -> bool:
    arguments = [*call.args, *(keyword.value for keyword in call.keywords)]
    return all(map(_is_literal, arguments))


def _is_plain_name(expression: ast.expr) -> bool:
    """Return whether a base class or decorator is like `nn.Module` or `torch.no_grad()`."""
    if isinstance(expression, ast.Call) and _has_literal_arguments(expression):
        return ast.unparse(expression.func).startswith("torch.")
    if isinstance(expression, ast.Attribute):
        return _is_plain_name(expression.value)
    return isinstance(expression, ast.Name)


def _is_declaration(statement: ast.stmt) -> bool:
    """Return whether a statement has the same effect in every process."""
    if isinstance(statement, _FUNCTIONS):
        defaults = [*statement.args.defaults, *statement.args.kw_defaults]
        return all(map(_is_fixed, defaults)) and all(map(_is_plain_name, statement.decorator_list))
    if isinstance(statement, ast.ClassDef):
        header = [*statement.bases, *statement.decorator_list]
        is_plain = not statement.keywords and all(map(_is_plain_name, header))
        return is_plain and all(map(_is_declaration, statement.body))
    if isinstance(statement, ast.Assign | ast.AnnAssign | ast.Expr):
        return _is_fixed(statement.value)
    return isinstance(statement, ast.Import | ast.ImportFrom | ast.Pass)


def _names_in_headers(statement: ast.stmt) -> set[str]:
    """Return the names in a definition's base classes and decorators, and those of its methods."""
    header = [*getattr(statement, "bases", ()), *getattr(statement, "decorator_list", ())]
    names = {node.id for part in header for node in ast.walk(part) if isinstance(node, ast.Name)}
    if isinstance(statement, ast.ClassDef):
        names = names.union(*map(_names_in_headers, statement.body))
    return names


def _may_affect(statement: ast.stmt, used: set[str], changeable: set[str]) -> bool:
    """Return whether a statement sets one of the `used` names, or mentions a `changeable` one."""
    if isinstance(statement, _FUNCTIONS | ast.ClassDef):
        return statement.name in used
    mentioned = {node.id for node in ast.walk(statement) if isinstance(node, ast.Name)}
    return not used.isdisjoint(_set_names(statement)) or not changeable.isdisjoint(mentioned)


def _set_names(statement: ast.stmt) -> Iterator[str]:
    """Yield the variables and attributes that a statement assigns, defines or imports."""
    for node in ast.walk(statement):
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            yield node.id
        elif isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store):
            yield node.attr
        elif isinstance(node, _FUNCTIONS | ast.ClassDef):
            yield node.name
        elif isinstance(node, ast.alias):
            yield node.asname or node.name.partition(".")[0]
