"""Rewrite the logs of searches in an object store at most once per second, in the background.

Google Cloud Storage allows no more writes to one object. A killed driver loses the last second of a
log, which the resumed search derives again from the stored runs.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from fedscale.store.io import files

INTERVAL_S = 1.0


class _PacedWriter:
    """Keeps the latest write of each file until `run`, in another thread, performs it."""

    def __init__(self, executor: ThreadPoolExecutor) -> None:
        self._latest: dict[str, Callable[[], None]] = {}
        self._is_closed = threading.Event()
        self._thread = executor.submit(self._run)

    def submit(self, path: str, write: Callable[[], None]) -> None:
        if self._thread.done():
            self._thread.result()  # This raises the error of an earlier write.
        self._latest[path] = write

    def _run(self) -> None:
        while not self._is_closed.is_set() or self._latest:
            for path in list(self._latest):
                self._latest.pop(path)()
            time.sleep(INTERVAL_S)

    def close(self) -> None:
        self._is_closed.set()
        self._thread.result()


_active: list[_PacedWriter] = []


def is_suitable(folder: str, prunes: bool) -> bool:
    """Return whether to pace a sweep's logs. A reused run cannot repeat its reports to a pruner."""
    system, _ = files.locate(folder)
    return bool(system.type_name == "gcs" or (system.type_name != "local" and not prunes))


@contextmanager
def pacing() -> Iterator[None]:
    """Pace the calls of `rewrite` inside a `with` block, and complete them at its end."""
    with ThreadPoolExecutor(1) as executor:
        _active.append(_PacedWriter(executor))
        try:
            yield
        finally:
            _active.pop().close()


def rewrite(path: str, write: Callable[[], None]) -> None:
    """Call `write` now or, while pacing, soon, unless a later write to `path` replaces it."""
    if _active:
        _active[-1].submit(path, write)
    else:
        write()
