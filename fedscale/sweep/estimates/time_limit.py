"""Interrupt a measurement of a dry run that takes too long."""

from __future__ import annotations

import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager

from fedscale.core.signals import signal_handlers


@contextmanager
def time_limit(seconds: float) -> Iterator[None]:
    """End the block with TimeoutError after `seconds`; does nothing outside the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return

    def expire(*_: object) -> None:
        raise _Expired

    try:
        with signal_handlers({signal.SIGALRM: expire}):
            signal.setitimer(signal.ITIMER_REAL, max(seconds, 1e-3))  # 0 would turn the timer off.
            try:
                yield
            finally:
                signal.setitimer(signal.ITIMER_REAL, 0)
    except _Expired:
        raise TimeoutError(
            f"the measurement for --dry-run took longer than {seconds:.0f} seconds and was "
            "skipped; run the command without --dry-run to start training anyway"
        ) from None


class _Expired(BaseException):
    """Ends a block at its time limit. A handler for `Exception` in the block cannot catch it."""
