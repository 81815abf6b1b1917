"""Find classes, and tell fedscale's own from those of users."""

from collections.abc import Iterator

PACKAGE = __name__.partition(".")[0]


def is_builtin_class(kind: type) -> bool:
    """Return whether a class is defined in fedscale."""
    return kind.__module__.partition(".")[0] == PACKAGE


def subclasses[Instance](base: type[Instance]) -> Iterator[type[Instance]]:
    """Yield the direct and indirect subclasses of `base` that have been defined so far."""
    for subclass in base.__subclasses__():
        yield subclass
        yield from subclasses(subclass)
