"""Keep result files in memory between repeated reads of a folder that is being written."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar

import pyarrow as pa

from fedscale.core.containers.context import set_temporarily
from fedscale.store.parquet.listing import RunFile

_Key = tuple[RunFile, tuple[str, ...]]

active: ContextVar[ReadCache | None] = ContextVar("active", default=None)
"""The cache that `tables.read` uses in this thread."""


class ReadCache:
    """The files that were read, each under its path, size and modification time."""

    def __init__(self) -> None:
        self._tables: dict[_Key, pa.Table] = {}
        self._used: set[_Key] = set()

    @contextmanager
    def refreshing(self) -> Iterator[None]:
        """Read only new and changed files in this block, and then forget those it did not need."""
        self._used = set()
        with set_temporarily(active, self):
            yield
        self._tables = {key: self._tables[key] for key in self._used}

    def get(
        self,
        paths: Sequence[RunFile],
        columns: Sequence[str],
        read: Callable[[Sequence[RunFile]], list[pa.Table]],
    ) -> list[pa.Table]:
        """Return the files' rows, calling `read` for those that are not in memory."""
        keys = [(file, tuple(columns)) for file in paths]
        missing = [key for key in keys if key not in self._tables]
        self._tables.update(zip(missing, read([file for file, _ in missing]), strict=True))
        self._used.update(keys)
        return [self._tables[key] for key in keys]
