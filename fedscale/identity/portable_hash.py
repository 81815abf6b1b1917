"""Hash custom code in a way that does not depend on the version of Python.

The portable hash covers the same values as the fingerprint, but each function's source text takes
the place of its bytecode. It is not a part of any run ID. It only shows that a fingerprint from
another Python belongs to the same code.
"""

from __future__ import annotations

import ast
import dataclasses
import inspect
import linecache
import sys
from functools import lru_cache
from types import CodeType, FunctionType, UnionType
from typing import Any, Union, get_args, get_origin

from fedscale.identity import code, modules
from fedscale.identity.fingerprint import LENGTH
from fedscale.identity.graph import Node
from fedscale.identity.values import Description
from fedscale.identity.walk import Walk, is_importable_from_package

THIS_PYTHON = f"{sys.version_info.major}.{sys.version_info.minor}"
foreign_hashes: dict[str, str] = {}
"""The version of Python behind each fingerprint that was taken from a results folder."""
_DATACLASS_INTERNALS = {"__dataclass_params__", "__replace__"}


class _NoSourceError(Exception):
    """The text from which a function was compiled is unknown."""


def python_of(fingerprint: str) -> str:
    """Return the version of Python, such as "3.11", whose bytecode gives a fingerprint."""
    return foreign_hashes.get(fingerprint, THIS_PYTHON)


def portable_hash(component: type) -> str:
    """Return the portable hash of a class, or "" if the source of one of its functions is lost."""
    try:
        return _SourceWalk().hash(component)[:LENGTH]
    except _NoSourceError:
        return ""


class _SourceWalk(Walk):
    """A walk that leaves out whatever the compiler and the standard library generate."""

    def _describe_node(self, node: Node) -> Description:
        if get_origin(node.value) in (Union, UnionType):
            return Description("union", [("", member) for member in get_args(node.value)])
        return super()._describe_node(node)

    def _describe_function(self, function: FunctionType) -> Description:
        description = super()._describe_function(function)
        if is_importable_from_package(function):
            return description
        if modules.is_installed_module(function.__globals__):  # such as a decorator's wrapper
            text = _wrapper_name(function)
        else:
            text = _source_text(function.__code__)
        children = [child for child in description.parts if child[0] != "a constant"]
        children.sort(key=lambda child: child[0])
        return Description(f"function {[name for name, _ in children]} {text}", children)

    def _describe_class(self, cls: type) -> Description:
        description = super()._describe_class(cls)
        if not dataclasses.is_dataclass(cls) or is_importable_from_package(cls):
            return description
        children = [child for child in description.parts if not _is_generated(*child)]
        return Description(f"dataclass {cls.__name__} {[name for name, _ in children]}", children)


def _wrapper_name(function: FunctionType) -> str:
    """Return the name of a function that an installed package has created."""
    module, name = function.__globals__.get("__name__"), function.__code__.co_name
    # Recent versions of PyTorch name a wrapper after its context, such as `no_grad`. The context is
    # hashed anyway, and stored hashes have the names that all these wrappers had before.
    if str(module).startswith("torch.") and "ctx_factory" in function.__code__.co_freevars:
        name = "generator_context" if inspect.isgeneratorfunction(function) else "decorate_context"
    return f"{module}.{name}"


def _is_generated(name: str, member: Any) -> bool:
    """Return whether `dataclasses` has added a member to a class."""
    if name in _DATACLASS_INTERNALS:
        return True
    is_special_method = isinstance(member, FunctionType) and name.startswith("__")
    return is_special_method and inspect.getfile(inspect.unwrap(member)) == "<string>"


def _source_text(function: CodeType) -> str:
    """Return the text of a function, after checking that it compiles to this code."""
    file = function.co_filename
    linecache.checkcache(file)
    source = "".join(linecache.getlines(file))
    position = (function.co_name, function.co_firstlineno)
    future = function.co_flags & code.FUTURE
    compiled = code.compile_file(source, file, future, sys.flags.optimize).get(position)
    if compiled is None or code.normalize_bytecode(compiled) != code.normalize_bytecode(function):
        raise _NoSourceError
    definitions = _definitions(source).get(position, [])
    if len(definitions) != 1:  # One line has several lambdas.
        raise _NoSourceError
    return ast.get_source_segment(source, definitions[0]) or ""


@lru_cache(maxsize=64)
def _definitions(source: str) -> dict[tuple[str, int], list[ast.AST]]:
    """Return the functions in a file by name and first line, which is that of any decorator."""
    found: dict[tuple[str, int], list[ast.AST]] = {}
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Lambda):
            found.setdefault(("<lambda>", node.lineno), []).append(node)
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            first_line = node.decorator_list[0].lineno if node.decorator_list else node.lineno
            found.setdefault((node.name, first_line), []).append(node)
    return found
