"""Show progress while the driver works through the runs of a large sweep."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator

INTERVAL_S = 5.0
"""Seconds between progress lines."""
_UNTIMED_ITEMS = 2
"""The first items are not timed, because they include imports and the loading of data."""


def counted[Item](items: Collection[Item], activity: str, unit: str = "runs") -> Iterator[Item]:
    """Yield `items`, and print how many are done every few seconds."""
    last_line = time.monotonic()
    for number, item in enumerate(items):
        if number <= _UNTIMED_ITEMS:
            last_line = time.monotonic()
        elif time.monotonic() - last_line > INTERVAL_S:
            print(f"{activity}: {number:,} of {len(items):,} {unit} ...", flush=True)
            last_line = time.monotonic()
        yield item
