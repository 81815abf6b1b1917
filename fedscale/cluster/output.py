"""Standard output that tolerates write errors.

A closed terminal, a broken pipe or a full disk makes every `print` raise, also inside libraries.
Within `tolerate_write_errors`, such output is discarded and the work continues.
"""

from __future__ import annotations

import errno
import io
import os
import select
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any

READER_GONE = (errno.EIO, errno.EPIPE)
"""Error numbers that mean the reader has gone: a closed terminal, or a pipe into `head`."""


class TolerantStream(io.RawIOBase):
    """A raw output stream that redirects itself to the null device after its first error."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.error: OSError | None = None

    def writable(self) -> bool:
        """Always True: this is an output stream."""
        return True

    def fileno(self) -> int:
        """Return the underlying file descriptor."""
        return self.descriptor

    def isatty(self) -> bool:
        """Return whether the stream is connected to a terminal."""
        return os.isatty(self.descriptor)

    def write(self, data: Any) -> int:
        """Write `data`, or discard it on an error; return the number of bytes consumed."""
        try:
            return os.write(self.descriptor, data)
        except BlockingIOError:  # another program made the terminal non-blocking
            select.select([], [self.descriptor], [])
            return 0
        except OSError as error:
            self.error = self.error or error
            # Redirect the descriptor itself, so that child processes and the final flush work too.
            with suppress(OSError), open(os.devnull, "wb") as null_device:
                os.dup2(null_device.fileno(), self.descriptor)
            return len(data)


@contextmanager
def tolerate_write_errors() -> Iterator[list[TolerantStream]]:
    """Ignore write errors on stdout and stderr, such as a broken pipe, inside a `with` block.

    Yield the replacement streams. Each stream keeps its first error in its `error` attribute.
    """
    before = sys.stdout, sys.stderr
    raw_streams: list[TolerantStream] = []
    sys.stdout, sys.stderr = (_wrap_stream(stream, raw_streams) for stream in before)
    try:
        yield raw_streams
    finally:
        for stream in (sys.stdout, sys.stderr):
            with suppress(ValueError):  # it was closed
                stream.flush()
        sys.stdout, sys.stderr = before


def ignore_write_errors() -> None:
    """Ignore errors on stdout and stderr for the rest of this process.

    Ray workers call this so that a full log disk does not make `print` abort their training.
    """
    sys.stdout, sys.stderr = (_wrap_stream(stream, []) for stream in (sys.stdout, sys.stderr))


def in_notebook() -> bool:
    """Return whether this process is a Jupyter kernel."""
    shell = getattr(sys.modules.get("IPython"), "get_ipython", lambda: None)()
    return getattr(shell, "kernel", None) is not None


def _wrap_stream(stream: Any, raw_streams: list[TolerantStream]) -> Any:
    """Return a text stream that tolerates write errors, or `stream` if it cannot be wrapped.

    A new `TolerantStream` is appended to `raw_streams`, so that the caller can read its error.
    """
    if stream is None:  # closed by the parent process
        return io.StringIO()
    if not isinstance(stream, io.TextIOWrapper):  # for example, in a notebook
        return stream
    errors = "replace" if stream.errors in ("strict", "surrogateescape") else stream.errors
    if isinstance(getattr(stream.buffer, "raw", None), TolerantStream):  # already wrapped
        return stream
    try:
        raw_stream = TolerantStream(stream.fileno())
    except OSError:  # an in-memory stream
        stream.reconfigure(errors=errors)
        return stream
    raw_streams.append(raw_stream)
    with suppress(OSError):
        stream.flush()
    return io.TextIOWrapper(
        io.BufferedWriter(raw_stream),
        encoding=stream.encoding,
        errors=errors,  # "×" on a terminal that only knows ASCII
        # With PYTHONUNBUFFERED, writing through would only fill the new buffer.
        line_buffering=stream.line_buffering or stream.write_through,
        write_through=stream.write_through,
    )
