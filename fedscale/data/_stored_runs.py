"""Keep validation from deriving a stored run's data settings again.

Release 0.7 divided some datasets differently. A stored run keeps the division that it was trained
with, and thus its ID. Opening it also reads no data.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

is_restoring = ContextVar("is_restoring", default=False)


@contextmanager
def restoring() -> Iterator[None]:
    """Take the data settings of the configurations built in a `with` block as they are."""
    token = is_restoring.set(True)
    try:
        yield
    finally:
        is_restoring.reset(token)
