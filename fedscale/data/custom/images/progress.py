"""Show the progress of a slow pass over a dataset's images, in terminals and in logs alike."""

from __future__ import annotations

import logging
import time

log = logging.getLogger(__name__)

INTERVAL_S = 5.0
"""Seconds between progress lines. A shorter pass prints nothing."""


class Progress:
    """Counts the files of one pass, and logs the count every few seconds."""

    def __init__(self, activity: str, total: int) -> None:
        self._activity = activity
        self._total = total
        self._done = 0
        self._last_line = time.monotonic()

    def advance(self) -> None:
        """Count one more file."""
        self._done += 1
        if time.monotonic() - self._last_line >= INTERVAL_S:
            log.warning("%s: %s of %s ...", self._activity, f"{self._done:,}", f"{self._total:,}")
            self._last_line = time.monotonic()
