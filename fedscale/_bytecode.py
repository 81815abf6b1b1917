"""Inspect the compiled code of functions and classes."""

from __future__ import annotations

import inspect
from collections.abc import Iterator
from types import CodeType


def referenced_names(code: CodeType) -> Iterator[str]:
    """Yield the global and attribute names that `code` and its nested functions use."""
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from referenced_names(constant)


def code_objects(cls: type, skip: str = "") -> Iterator[CodeType]:
    """Yield the code of a class's methods and properties, and of the functions nested in them."""
    functions = (getattr(each, "fget", each) for name, each in vars(cls).items() if name != skip)
    unwrapped = (inspect.unwrap(each) for each in functions if inspect.isfunction(each))
    pending = [each.__code__ for each in unwrapped if inspect.isfunction(each)]
    while pending:
        yield (code := pending.pop())
        pending += [constant for constant in code.co_consts if isinstance(constant, CodeType)]
