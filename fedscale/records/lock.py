"""One writer per sweep: on a disk a lock, in an object store a mark that its holder renews.

The lock is that of the file `<sweep>/_lock`, which names its holder; it goes with the process. Some
network disks have no locks: they get a mark, too.

A mark is a file `<sweep>/_writer-…`. Who starts writes his own, then looks for others: of two that
start at once at least one sees the other, so two never go on. A mark that is not renewed is that of
a dead process; a process that was only cut off from the store finds its mark gone and gives way.
Times are the store's own.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import socket
import threading
import time
import uuid
from collections.abc import Callable, Iterator
from datetime import datetime, timezone

from pyarrow import fs

from fedscale.records import files

RENEW_S = 10.0
"""Seconds between two renewals of a mark."""
DEAD_S = 40.0
"""Seconds without renewal after which a mark counts for nothing."""
LOOKS = 6
"""Renewals in a row at which another's mark is there, after which this process gives way: more than
the mark of a process that was killed can live."""


class Claimed(files.StoreError):
    """Another process writes there."""


@contextlib.contextmanager
def claimed(place: files.Place, give_way: Callable[[], None]) -> Iterator[None]:
    """Keep other sweeps from writing to a sweep's folder while inside.

    Args:
        place: the folder.
        give_way: called once, from another thread, if a mark is another's now.

    Raises:
        Claimed: another process writes there, or the lock cannot be had.
        StoreError: a mark cannot be written, or a dead one not removed.
    """
    system, folder = files.locate(place)
    lock = _lock(folder) if system.type_name == "local" else None
    if lock is None:
        with _marked(system, folder, files.shown(place), give_way):
            yield
        return
    try:
        yield
    finally:
        os.close(lock)


def is_locked(place: files.Place) -> bool:
    """Return whether a sweep writes to a folder now, as far as can be seen from here."""
    system, folder = files.locate(files.absolute_path(place))
    if system.type_name == "local" and _has_lock(f"{folder}/_lock"):
        return True
    now = datetime.now(timezone.utc)
    marks = _marks(system, folder).values()
    return any((now - written).total_seconds() < DEAD_S for written in marks)


def _has_lock(path: str) -> bool:
    try:
        handle = os.open(path, os.O_RDONLY)
    except OSError as error:
        return not isinstance(error, FileNotFoundError)  # not ours to read
    try:
        return _try(handle, fcntl.LOCK_SH) is False
    finally:
        os.close(handle)


def _try(handle: int, kind: int) -> bool | None:
    """Lock a file; False: another process has it locked. None: the disk has no locks."""
    try:
        fcntl.flock(handle, kind | fcntl.LOCK_NB)
    except OSError as error:
        return False if error.errno in (errno.EAGAIN, errno.EACCES) else None
    return True


def _lock(folder: str) -> int | None:
    """Lock a folder on a disk; return the open file that has the lock, or None without locks."""
    path = f"{folder}/_lock"
    try:
        os.makedirs(folder, exist_ok=True)
        handle = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
    except OSError as error:
        raise Claimed(
            f"{files.shown(path)} cannot be locked ({error.strerror}); remove it or choose another "
            "folder"
        ) from None
    for _ in range(5):  # `is_locked` has it for a moment
        locked = _try(handle, fcntl.LOCK_EX)
        if locked is not False:
            break
        time.sleep(0.05)
    if locked:
        with contextlib.suppress(OSError):  # a full disk
            os.ftruncate(handle, 0)
            os.pwrite(handle, _name(), 0)
        return handle
    holder = os.pread(handle, 200, 0)
    os.close(handle)
    if locked is None:
        return None
    raise Claimed(
        f"another sweep is writing to {files.shown(folder)}{_by(holder)}; wait for it or choose "
        f"another folder; if that process is gone, remove {files.shown(path)}"
    )


def _name() -> bytes:
    return f"process {os.getpid()} on {socket.gethostname()}".encode()


def _by(holder: bytes | None) -> str:
    """Return a holder's name behind a comma, or nothing: it may have none."""
    text = " ".join((holder or b"").decode(errors="replace").split())
    return f", {text}" if text.startswith("process ") else ""


@contextlib.contextmanager
def _marked(
    system: fs.FileSystem, folder: str, shown: str, give_way: Callable[[], None]
) -> Iterator[None]:
    """Have a mark in a folder while inside; errors call the folder `shown`."""
    mine = f"{folder}/_writer-{uuid.uuid4().hex}"
    files.put(system, mine, _name())
    try:
        ages = _ages(system, folder, mine)
        if living := {path: age for path, age in ages.items() if age < DEAD_S}:
            last = min(living, key=living.__getitem__)
            raise Claimed(
                f"another sweep is writing to {shown}{_by(files.get(system, last))} (its last "
                f"sign: {max(0.0, living[last]):.0f} s ago); wait for it or choose another folder; "
                f"if it was killed, its mark is void after {DEAD_S:.0f} s"
            )
        for dead in ages:
            with contextlib.suppress(files.NotThere), files.named(dead):
                system.delete_file(dead)
        with _renewed(system, mine, give_way):
            yield
    finally:
        with contextlib.suppress(OSError):
            system.delete_file(mine)


def _marks(system: fs.FileSystem, folder: str) -> dict[str, datetime]:
    """Return when each mark was written, by its path."""
    with files.named(folder):
        infos = system.get_file_info(fs.FileSelector(folder, allow_not_found=True))
    return {info.path: info.mtime for info in infos if info.base_name.startswith("_writer-")}


def _ages(system: fs.FileSystem, folder: str, mine: str) -> dict[str, float]:
    """Return the seconds since each mark but mine was renewed, seen from when mine was written."""
    times = _marks(system, folder)
    if mine not in times:
        raise files.NotThere(f"{mine}: removed by another process")
    now = times.pop(mine)
    return {path: (now - written).total_seconds() for path, written in times.items()}


def _renew(system: fs.FileSystem, mine: str) -> None:
    if system.type_name != "local":
        files.put(system, mine, _name())
        return
    with files.named(mine):  # `put` has a partial file for a moment, which `remove_partial` removes
        os.utime(mine)


@contextlib.contextmanager
def _renewed(system: fs.FileSystem, mine: str, give_way: Callable[[], None]) -> Iterator[None]:
    over = threading.Event()
    folder = mine.rpartition("/")[0]

    def renew() -> None:
        others: list[set[str]] = []
        while not over.wait(RENEW_S):
            try:
                ages = _ages(system, folder, mine)
                others = [*others, {path for path, age in ages.items() if age < DEAD_S}][-LOOKS:]
                if len(others) == LOOKS and set.intersection(*others):
                    return give_way()
                _renew(system, mine)
            except files.NotThere:
                return give_way()
            except files.StoreError:
                pass  # the store may be back the next time

    thread = threading.Thread(target=renew, daemon=True)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
