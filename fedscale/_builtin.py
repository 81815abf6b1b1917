"""Tell fedscale's own classes from those of users."""

PACKAGE = __name__.partition(".")[0]


def is_builtin_class(kind: type) -> bool:
    """Return whether a class is defined in fedscale."""
    return kind.__module__.partition(".")[0] == PACKAGE
