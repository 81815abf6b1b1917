"""Decorators that mark where a definition also serves programs written for older releases.

This module imports nothing from the package, so every layer may use it.
"""

from __future__ import annotations

import functools
import sys
import warnings
from collections.abc import Callable
from importlib import import_module
from operator import attrgetter
from types import FrameType
from typing import Any, TypeVar

from fedscale._introspection.classes import PACKAGE

_LIBRARY_PACKAGES = (PACKAGE, "analysis", "pandas", "importlib", "pydantic")
"""Packages whose stack frames are skipped so that a warning points at the user's line."""
_warned = set[str]()

Definition = TypeVar("Definition", bound=Callable[..., Any])


def backward_compatible(adapter: str) -> Callable[[Definition], Definition]:
    """Return a decorator that lets a function accept the arguments or data of older releases.

    On a class, the decorator applies to `__init__`.

    Args:
        adapter: "module.function" in `fedscale.compat`. It receives the undecorated function
            followed by the call's arguments. It is imported on first use, because adapters may
            need any layer of the package.
    """
    module, _, name = adapter.partition(".")

    def decorate(original: Any) -> Any:
        if isinstance(original, type):
            original.__init__ = decorate(original.__init__)  # type: ignore[misc]
            return original

        @functools.wraps(original)
        def call(*args: Any, **kwargs: Any) -> Any:
            translate = getattr(import_module(f"{PACKAGE}.compat.{module}"), name)
            return translate(original, *args, **kwargs)

        return call

    return decorate


def renamed_attributes(**paths: str) -> Callable[[Definition], Definition]:
    """Add read-only aliases to a class, given as `old_name="current.attribute.path"`."""

    def decorate(cls: Definition) -> Definition:
        for old_name, path in paths.items():
            setattr(cls, old_name, property(attrgetter(path), doc=f"Former name of `{path}`."))
        return cls

    return decorate


def called_by_package() -> bool:
    """Return whether a `@backward_compatible` function was called by fedscale, not by user code.

    Call this only from the adapter that translates that function's arguments.
    """
    # Frame 0 is this function, 1 the adapter, 2 the decorator's `call` and 3 the caller.
    return package_of(sys._getframe(3)) == PACKAGE


def package_of(frame: FrameType) -> str:
    """Return the top-level package of the code that a stack frame executes."""
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def warn_once(text: str) -> None:
    """Issue a FutureWarning once per process, attributed to the user's calling line."""
    if text in _warned:
        return
    _warned.add(text)
    level = 2  # the `stacklevel` of this function's caller
    frame = sys._getframe(1)
    while frame.f_back and package_of(frame) in _LIBRARY_PACKAGES:
        level = level + 1
        frame = frame.f_back
    warnings.warn(text, FutureWarning, stacklevel=level)
