"""Limit how often a run that is training makes an optional request to its store."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress

from fedscale.store.io import files, retries

LOCAL_INTERVAL_S = 1.0
REMOTE_INTERVAL_S = 5.0
"""The interval for object stores, which charge for each request."""
_PAUSE_FACTOR = 10
"""A slow request is followed by a pause of this many times its duration."""


class Throttle:
    """Makes requests to the store of `folder` at intervals, and ignores their failures."""

    def __init__(self, folder: str, *, starts_with_pause: bool) -> None:
        self._interval = REMOTE_INTERVAL_S if "://" in folder else LOCAL_INTERVAL_S
        self._due = time.monotonic() + (self._interval if starts_with_pause else 0.0)

    @property
    def seconds_until_due(self) -> float:
        """The time until the next request may be made."""
        return max(0.0, self._due - time.monotonic())

    def call_if_due(self, request: Callable[[], object]) -> None:
        """Call `request`, unless the previous call was too recent."""
        start = time.monotonic()
        if start < self._due:
            return
        with suppress(files.StoreError), retries.disabled():
            request()
        end = time.monotonic()
        pause = _PAUSE_FACTOR * (end - start) if self._interval else 0.0
        self._due = end + max(self._interval, pause)
