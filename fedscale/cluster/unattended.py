"""Output capture and breakpoint handling for code that runs without a terminal."""

from __future__ import annotations

import io
import os
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import IO, Any, NoReturn

from fedscale.store.io.logs import truncate

NO_TERMINAL = "breakpoint() and input() do not work in a sweep or a Ray worker"
"""The error message, by which the driver recognizes a run that stopped at a breakpoint."""


def _refuse(*args: Any, **kwargs: Any) -> NoReturn:
    raise RuntimeError(NO_TERMINAL)


class _NoInput(io.TextIOBase):
    """A standard input that raises when it is read, which stops `input` and every debugger."""

    read = readline = _refuse


@contextmanager
def no_breakpoints() -> Iterator[None]:
    """Make breakpoints and `input` raise in a `with` block instead of waiting for a terminal."""
    before = sys.stdin, sys.breakpointhook
    disabled = os.environ.get("PYTHONBREAKPOINT") == "0"
    sys.stdin = _NoInput()
    # If the user has disabled breakpoints, Python's own hook skips them.
    sys.breakpointhook = sys.__breakpointhook__ if disabled else _refuse
    try:
        yield
    finally:
        sys.stdin, sys.breakpointhook = before


class OutputCapture:
    """Collects what a process writes to stdout and stderr, including compiled libraries.

    Args:
        path: A file that keeps the output if the process dies. By default, it has no name.
    """

    def __init__(self, path: str = "") -> None:
        self._path = path
        self.file: IO[bytes] | None = None

    @contextmanager
    def active(self) -> Iterator[None]:
        """Capture the output of a `with` block, in which breakpoints raise an error."""
        with ExitStack() as stack, no_breakpoints():
            _flush()
            with suppress(OSError):  # A full disk must not stop training.
                self.file = self.file or self._open()
                # Redirect stdout and stderr to the file. The callbacks run in reverse order on
                # exit, so each descriptor is restored before its duplicate is closed.
                for descriptor in (1, 2):
                    stack.callback(os.close, original := os.dup(descriptor))
                    stack.callback(os.dup2, original, descriptor)
                    os.dup2(self.file.fileno(), descriptor)
            stack.callback(_flush)
            yield

    def _open(self) -> IO[bytes]:
        if not self._path:
            return tempfile.TemporaryFile(buffering=0)
        descriptor = os.open(self._path, os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW, 0o600)
        return open(descriptor, "r+b", buffering=0)

    def take(self) -> str:
        """Return the output captured since the last call. Call it outside `active`."""
        file = self.file
        self.file = None
        if file is None:
            return ""
        if self._path:
            with suppress(OSError):
                os.unlink(self._path)
        with file:
            # `truncate` reads the file, and omits its middle if it is very long.
            return truncate(file).decode(errors="replace")


def _flush() -> None:
    for stream in (sys.stdout, sys.stderr):
        with suppress(OSError, ValueError):
            stream.flush()
