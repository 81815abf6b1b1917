"""Cut a sequence into batches."""

from __future__ import annotations

from collections.abc import Iterator


def batch_slices(count: int, batch_size: int) -> Iterator[slice]:
    """Yield the slices that cut `count` items into batches, of which the last may be smaller."""
    for start in range(0, count, batch_size):
        yield slice(start, min(start + batch_size, count))
