"""Set a context variable for the duration of a `with` block."""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar


@contextmanager
def set_temporarily[Value](variable: ContextVar[Value], value: Value) -> Iterator[None]:
    """Give `variable` the `value` in the `with` block, and then restore its previous value."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)
