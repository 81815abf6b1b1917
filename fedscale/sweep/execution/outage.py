"""Wait for a store that is down or full, for a limited time."""

from __future__ import annotations

import errno
import threading
import time
from collections.abc import Callable

from fedscale.store.io import files

PATIENCE_S = 300.0
"""A sweep stops after its store has been unusable for this long."""
MAX_BACKOFF_S = 15.0
QUICK_RETRIES = 4
"""How often a request is repeated although the store accepts other requests."""


def back_off(num_failures: int) -> None:
    """Sleep before the attempt that follows this many failures in a row."""
    if num_failures:
        time.sleep(min(MAX_BACKOFF_S, 2.0 ** min(num_failures - 2, 10)))


def waiting_message(who: str, reason: str) -> str:
    """Return the line that announces the retries."""
    return f"{who} has a storage error: {reason}; retrying for up to {PATIENCE_S / 60:g} minutes"


class _Request(threading.local):
    """The state of the failing request of one thread."""

    since = 0.0
    quick_retries = 0


class DriverRetries:
    """Decides whether the driver repeats a failed request to the store.

    Args:
        folder: The sweep's folder.
        tell: Prints a line.
        is_stopping: Returns whether the sweep is ending early, so that nothing should wait.
    """

    def __init__(
        self, folder: str, tell: Callable[[str], None], is_stopping: Callable[[], bool]
    ) -> None:
        self._folder = folder
        self._tell = tell
        self._is_stopping = is_stopping
        self._has_given_up = False
        self._request = _Request()

    def __call__(self, error: Exception, num_failures: int) -> bool:
        """Wait and return True if a request that has failed this often should be repeated."""
        request = self._request
        if self._has_given_up or self._is_stopping():
            return False
        if num_failures == 1:
            request.since = time.monotonic()
            request.quick_retries = 0
        if not self._is_outage(error):  # For example, one file may not be readable.
            if request.quick_retries == QUICK_RETRIES:
                return False
            back_off(request.quick_retries)
            request.quick_retries += 1
            return True
        if time.monotonic() - request.since > PATIENCE_S:
            self._has_given_up = True
            return False
        if num_failures == 1:
            self._tell(waiting_message("the driver", str(error)))
        back_off(num_failures)
        return True

    def _is_outage(self, error: Exception) -> bool:
        # A full disk still accepts the empty file with which the store is probed.
        if getattr(error.__context__, "errno", None) in (errno.ENOSPC, errno.EDQUOT):
            return True
        try:
            files.check_writable(self._folder)
        except files.StoreError:
            return True
        return False
