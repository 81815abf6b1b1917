"""Find classes, and tell fedscale's own from those of users."""

from collections.abc import Iterator
from types import FrameType
from typing import Any, TypeVar

PACKAGE = __name__.partition(".")[0]

Instance = TypeVar("Instance")


def is_builtin_class(kind: type) -> bool:
    """Return whether a class is defined in fedscale."""
    return kind.__module__.partition(".")[0] == PACKAGE


def subclasses(base: type[Instance]) -> Iterator[type[Instance]]:
    """Yield the direct and indirect subclasses of `base` that have been defined so far."""
    for subclass in base.__subclasses__():
        yield subclass
        yield from subclasses(subclass)


def package_of(frame: FrameType) -> str:
    """Return the top-level package of the code that a stack frame executes."""
    return str(frame.f_globals.get("__name__", "")).partition(".")[0]


def bind(member: Any, instance: Any, cls: type) -> Any:
    """Return a class attribute as `instance` sees it; for example, a function becomes a method."""
    return member.__get__(instance, cls) if hasattr(member, "__get__") else member
