"""Find classes, and tell fedscale's own from those of users."""

from collections.abc import Iterator
from typing import TypeVar

PACKAGE = __name__.partition(".")[0]

Instance = TypeVar("Instance")


def package_of(definition: object) -> str:
    """Return the top-level package of a class or function, such as "torch"; "" if it has none."""
    module = definition.__module__ or ""
    return module.partition(".")[0]


def is_builtin_class(kind: type) -> bool:
    """Return whether a class is defined in fedscale."""
    return package_of(kind) == PACKAGE


def subclasses(base: type[Instance]) -> Iterator[type[Instance]]:
    """Yield the direct and indirect subclasses of `base` that have been defined so far."""
    for subclass in base.__subclasses__():
        yield subclass
        yield from subclasses(subclass)
