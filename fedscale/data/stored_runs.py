"""Keep validation from deriving a stored run's data settings again.

A stored run keeps the division of its dataset that it was trained with, and thus its ID. Opening it
also reads no data.
"""

from __future__ import annotations

from contextlib import AbstractContextManager
from contextvars import ContextVar

from fedscale.core.containers.context import set_temporarily

is_restoring = ContextVar("is_restoring", default=False)


def restoring() -> AbstractContextManager[None]:
    """Take the data settings of the configurations built in a `with` block as they are."""
    return set_temporarily(is_restoring, value=True)
