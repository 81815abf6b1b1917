"""Keep a forked process from sharing open files and connections with its parent, on Linux.

Processes that share a file's offset, or a connection, read each other's data without any error.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Sequence
from contextlib import suppress
from typing import NamedTuple

_DESCRIPTORS = "/proc/self/fd"
_STANDARD_STREAMS = (0, 1, 2)


class OpenFile(NamedTuple):
    """A file descriptor. `offset` is None for a socket or a pipe."""

    descriptor: int
    status: os.stat_result
    flags: int
    offset: int | None


def can_list_open_files() -> bool:
    """Return whether this system supports the functions of this module."""
    return os.path.isdir(_DESCRIPTORS)


def open_files() -> list[OpenFile]:
    """Return this process's readable files, sockets and pipes. Call this just before a fork."""
    import fcntl

    files = []
    for descriptor in map(int, os.listdir(_DESCRIPTORS)):
        if descriptor in _STANDARD_STREAMS:
            continue
        with suppress(OSError):  # The descriptor has been closed in the meantime.
            status = os.fstat(descriptor)
            flags = fcntl.fcntl(descriptor, fcntl.F_GETFL)
            if stat.S_ISSOCK(status.st_mode) or stat.S_ISFIFO(status.st_mode):
                files.append(OpenFile(descriptor, status, flags, offset=None))
            elif stat.S_ISREG(status.st_mode) and flags & os.O_ACCMODE != os.O_WRONLY:
                offset = os.lseek(descriptor, 0, os.SEEK_CUR)
                files.append(OpenFile(descriptor, status, flags, offset))
    return files


def detach(files: Sequence[OpenFile]) -> None:
    """In the forked process, give each file its own offset, and make the other descriptors fail."""
    for file in files:
        try:
            is_still_open = os.path.samestat(os.fstat(file.descriptor), file.status)
        except OSError:
            continue
        if is_still_open:
            replacement = _replacement(file)
            os.dup2(replacement, file.descriptor, inheritable=False)
            os.close(replacement)


def _replacement(file: OpenFile) -> int:
    if file.offset is not None:
        with suppress(OSError):
            flags = file.flags & (os.O_ACCMODE | os.O_APPEND)
            reopened = os.open(f"{_DESCRIPTORS}/{file.descriptor}", flags)
            os.lseek(reopened, file.offset, os.SEEK_SET)
            return reopened
    return os.open("/", os.O_RDONLY)  # A directory can neither be read nor written.
