"""The lock under which the threads of one process change packs."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from contextlib import contextmanager

_lock = threading.RLock()


@contextmanager
def exclusive() -> Iterator[None]:
    """Keep this process's other threads from changing packs."""
    with _lock:
        yield
