"""Change how this process handles signals inside a `with` block."""

import signal
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import FrameType
from typing import Any


@contextmanager
def signal_handlers(handlers: Mapping[signal.Signals, Any]) -> Iterator[None]:
    """Install signal handlers for the block; does nothing outside the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    previous_handlers = {number: signal.getsignal(number) for number in handlers}
    # A process that was started with `nohup` ignores SIGHUP, and must continue to do so. Without an
    # entry in `previous_handlers`, that signal's handler is neither replaced nor restored.
    if previous_handlers.get(signal.SIGHUP) == signal.SIG_IGN:
        del previous_handlers[signal.SIGHUP]
    for number in previous_handlers:
        signal.signal(number, handlers[number])
    try:
        yield
    finally:
        for number, handler in previous_handlers.items():
            signal.signal(number, handler)


@contextmanager
def deferred_interrupt() -> Iterator[None]:
    """Deliver a Ctrl-C only after the block. A second one acts at once, in case the block hangs."""
    previous_handler = signal.getsignal(signal.SIGINT)
    is_pending = False

    def defer(number: int, frame: FrameType | None) -> None:
        nonlocal is_pending
        is_pending = True
        signal.signal(signal.SIGINT, previous_handler)

    with signal_handlers({signal.SIGINT: defer}):
        yield
    if is_pending:
        signal.raise_signal(signal.SIGINT)
