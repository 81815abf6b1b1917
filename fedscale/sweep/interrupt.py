"""Signal handling: the first Ctrl-C or SIGTERM stops a sweep gracefully, the second immediately.

Closing the terminal also stops it gracefully, unless it was started with `nohup`.
"""

from __future__ import annotations

import atexit
import os
import re
import shlex
import shutil
import signal
import sys
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from types import FrameType
from typing import Any

from rich.console import Console

STOPPED = 130
"""Exit status of an interrupted sweep; the shell convention for SIGINT."""


SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
"""Signals that stop a sweep: Ctrl-C, preemption by a scheduler or cloud, and a closed terminal."""


class StopHandler:
    """Turns termination signals into a graceful or an immediate stop of the sweep.

    Tune's SIGINT handler is disabled. A graceful stop is forwarded to Tune as SIGUSR1, which ends
    each trial after its current step. Committed results are always kept.
    """

    def __init__(self, console: Console) -> None:
        self.console, self.requested = console, False
        # A Ctrl-C during interpreter shutdown must not change the exit status.
        atexit.register(signal.signal, signal.SIGINT, signal.SIG_IGN)

    @contextmanager
    def immediate(self) -> Iterator[None]:
        """Raise KeyboardInterrupt on any termination signal in this block.

        Some libraries swallow all exceptions during import; `check` raises the interrupt again.
        """
        with _signal_handlers(dict.fromkeys(SIGNALS, self._stop_immediately)):
            yield

    def _stop_immediately(self, number: int, frame: FrameType | None) -> None:
        if self.requested and number == signal.SIGHUP:  # the shell and the terminal both send it
            return
        self.requested = True
        raise KeyboardInterrupt

    def check(self) -> None:
        """Raise KeyboardInterrupt if a stop has been requested."""
        if self.requested:
            raise KeyboardInterrupt

    @contextmanager
    def graceful(self) -> Iterator[None]:
        """Stop Tune gracefully on the first signal in this block, and immediately on the second."""
        os.environ["TUNE_DISABLE_SIGINT_HANDLER"] = "1"
        with _signal_handlers(
            {signal.SIGUSR1: signal.SIG_IGN, **dict.fromkeys(SIGNALS, self._stop_gracefully)}
        ):
            yield

    def _stop_gracefully(self, number: int, frame: FrameType | None) -> None:
        if self.requested:  # Tune restores this handler after the first signal
            if number == signal.SIGHUP:  # the shell and the terminal both send it
                return
            raise KeyboardInterrupt
        self.requested = True
        if signal.getsignal(signal.SIGUSR1) is signal.SIG_IGN:  # Tune has not started yet
            raise KeyboardInterrupt
        self.console.print("stopping gracefully (press Ctrl-C again to stop immediately) ...")
        signal.raise_signal(signal.SIGUSR1)


@contextmanager
def _signal_handlers(handlers: Mapping[signal.Signals, Any]) -> Iterator[None]:
    """Install signal handlers for the block; does nothing outside the main thread."""
    if threading.current_thread() is not threading.main_thread():
        yield
        return
    before = [(number, signal.getsignal(number)) for number in handlers]
    if (signal.SIGHUP, signal.SIG_IGN) in before:  # started with `nohup`
        before.remove((signal.SIGHUP, signal.SIG_IGN))
    for number, _ in before:
        signal.signal(number, handlers[number])
    try:
        yield
    finally:
        for number, handler in before:
            signal.signal(number, handler)


def build_resume_command(fresh: bool) -> str:
    """Return the command that resumes the current sweep.

    Args:
        fresh: Keep `--fresh`, because the saved results have not been discarded yet.
    """
    words = [word for word in sys.argv if fresh or word != "--fresh"]
    spec = getattr(sys.modules["__main__"], "__spec__", None)
    if spec and spec.origin == words[0]:
        words[:1] = ["-m", spec.name]
    return qualify_commands(shlex.join(["python", *words]))


def qualify_commands(text: str) -> str:
    """Prefix `python` and `fedscale` in `text` with their path if the environment is not active."""
    bin_directory, on_path = os.path.dirname(sys.executable), shutil.which("python")
    if on_path and os.path.dirname(os.path.abspath(on_path)) == bin_directory:
        return text
    inside = bin_directory.startswith(os.getcwd() + os.sep)
    folder = os.path.relpath(bin_directory) if inside else bin_directory
    return re.sub(
        r"(^|, or )(python|fedscale) ",
        lambda match: f"{match[1]}{shlex.quote(f'{folder}/{match[2]}')} ",
        text,
    )
