"""Allow one writer per sweep, using a file lock on local disks and a lease elsewhere.

The lock file `<sweep>/_lock` names its holder and is released when that process exits. Object
stores and network filesystems without locks use a lease: a file `<sweep>/_writer-…` that its holder
renews periodically.

A process writes its lease before it looks for others, so two processes that start together cannot
both proceed. A lease that is not renewed expires. If its holder was only disconnected, it finds the
lease deleted and stops. Lease ages are computed from the store's timestamps.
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
from datetime import UTC, datetime
from itertools import count
from typing import Literal

from pyarrow import fs

from fedscale.store.io import files, retries

RENEW_SECONDS = 10.0
"""Lease renewal interval in seconds."""
LEASE_SECONDS = 40.0
"""Seconds after which a lease that was not renewed expires."""
MAX_CONTESTED_RENEWALS = 6
"""A writer stops after seeing a competing lease at this many consecutive renewals, which is longer
than the lease of a killed process lasts.
"""


class SweepLockedError(files.StoreError):
    """The sweep's folder is locked by another process or cannot be locked."""


class _LeaseHeldError(SweepLockedError):
    """Another process has a lease, which expires if that process has been killed."""


@contextlib.contextmanager
def hold_lock(place: files.Place, give_way: Callable[[], None]) -> Iterator[None]:
    """Hold exclusive write access to a sweep's folder.

    A Slurm job may follow one that was killed, so it waits long enough for a lease to expire.

    Args:
        place: The sweep's folder or URI.
        give_way: Called once, from a background thread, if the lease is lost to another process.

    Raises:
        SweepLockedError: Another process is writing there, or the lock file cannot be opened.
        StoreError: A lease cannot be written, or an expired one cannot be deleted.
    """
    max_wait_seconds = LEASE_SECONDS + RENEW_SECONDS if os.environ.get("SLURM_JOB_ID") else 0.0
    deadline = time.monotonic() + max_wait_seconds
    with contextlib.ExitStack() as held:
        for attempt in count():
            is_last_attempt = time.monotonic() >= deadline
            try:
                held.enter_context(_hold_file_lock_or_lease(place, give_way))
                break
            except _LeaseHeldError:
                if is_last_attempt:
                    raise
            if attempt == 0:
                name = files.display_path(place)
                message = f"waiting up to {max_wait_seconds:.0f} s for the lock on {name} ..."
                print(message, flush=True)
            time.sleep(RENEW_SECONDS / 2)
        yield


@contextlib.contextmanager
def _hold_file_lock_or_lease(place: files.Place, give_way: Callable[[], None]) -> Iterator[None]:
    """Hold the file lock or, where file locks are not supported, a lease."""
    system, folder = files.locate(place)
    handle = _acquire_file_lock(folder) if system.type_name == "local" else None
    if handle is None:
        with _hold_lease(system, folder, files.display_path(place), give_way):
            yield
        return
    try:
        yield
    finally:
        os.close(handle)  # Closing the file releases its lock.


def is_locked(place: files.Place) -> bool:
    """Return whether a running sweep currently holds the write lock on a results folder."""
    system, folder = files.locate(files.absolute_path(place))
    if system.type_name == "local" and _has_lock(f"{folder}/_lock"):
        return True
    now = datetime.now(UTC)
    renewals = _lease_times(system, folder).values()
    return any((now - written).total_seconds() < LEASE_SECONDS for written in renewals)


def _has_lock(path: str) -> bool:
    """Return whether any writer holds the lock file at `path`, by trying to lock it briefly."""
    try:
        handle = os.open(path, os.O_RDONLY)
    except OSError as error:
        return not isinstance(error, FileNotFoundError)  # Assume that an unreadable lock is held.
    try:
        return _try_lock(handle, fcntl.LOCK_SH) == "busy"
    finally:
        os.close(handle)


def _try_lock(handle: int, lock_type: int) -> Literal["acquired", "busy", "unsupported"]:
    """Try to lock a file without waiting."""
    try:
        fcntl.flock(handle, lock_type | fcntl.LOCK_NB)
    except OSError as error:
        return "busy" if error.errno in (errno.EAGAIN, errno.EACCES) else "unsupported"
    return "acquired"


def _acquire_file_lock(folder: str) -> int | None:
    """Lock a local folder. Return the lock's file descriptor, or None if locks are unsupported."""
    path = f"{folder}/_lock"
    try:
        os.makedirs(folder, exist_ok=True)
        handle = os.open(path, os.O_RDWR | os.O_CREAT, 0o666)
    except OSError as error:
        raise SweepLockedError(
            f"{files.display_path(path)} cannot be locked ({error.strerror}); remove this lock "
            "file or choose another results folder"
        ) from None
    for _ in range(5):  # `is_locked` holds the lock briefly.
        outcome = _try_lock(handle, fcntl.LOCK_EX)
        if outcome != "busy":
            break
        time.sleep(0.05)
    if outcome == "acquired":
        with contextlib.suppress(OSError):  # a full disk
            os.ftruncate(handle, 0)
            os.pwrite(handle, _holder_name(), 0)
        return handle
    holder = os.pread(handle, 200, 0)
    os.close(handle)
    if outcome == "unsupported":
        return None
    raise SweepLockedError(
        f"another sweep is writing to {files.display_path(folder)}{_process_and_host(holder)}; "
        "wait for it or choose another folder; if that process is gone, remove "
        f"{files.display_path(path)}"
    )


def _holder_name() -> bytes:
    return f"process {os.getpid()} on {socket.gethostname()}".encode()


def _process_and_host(holder: bytes | None) -> str:
    """Describe the process that holds a lock, for the end of an error message; "" if unknown."""
    text = " ".join((holder or b"").decode(errors="replace").split())
    return f", {text}" if text.startswith("process ") else ""


@contextlib.contextmanager
def _hold_lease(
    system: fs.FileSystem, folder: str, folder_name: str, give_way: Callable[[], None]
) -> Iterator[None]:
    """Lock a folder with a periodically renewed lease file, for storage without file locks.

    `folder_name` is used in error messages. The callback `give_way` should stop the sweep; it is
    called if another process takes over the folder.
    """
    lease = f"{folder}/_writer-{uuid.uuid4().hex}"
    files.put(system, lease, _holder_name())
    try:
        rival_ages = _lease_ages(system, folder, lease)
        if active_ages := {path: age for path, age in rival_ages.items() if age < LEASE_SECONDS}:
            newest = min(active_ages, key=active_ages.__getitem__)
            process_and_host = _process_and_host(files.get(system, newest))
            idle_seconds = max(0.0, active_ages[newest])
            raise _LeaseHeldError(
                f"another sweep is writing to {folder_name}{process_and_host} (last active "
                f"{idle_seconds:.0f} s ago); wait for it or choose another folder; if it was "
                f"killed, its lock expires after {LEASE_SECONDS:.0f} s"
            )
        for expired in rival_ages:  # None of them is active.
            files.delete_path(system, expired)
        with _keep_renewing(system, lease, give_way):
            yield
    finally:
        with contextlib.suppress(OSError):
            system.delete_file(lease)


def _lease_times(system: fs.FileSystem, folder: str) -> dict[str, datetime]:
    """Return when each writer last renewed its lease, by path."""
    infos = files.list_folder(system, folder, files_only=True)
    return {info.path: info.mtime for info in infos if info.base_name.startswith("_writer-")}


def _lease_ages(system: fs.FileSystem, folder: str, lease: str) -> dict[str, float]:
    """Return the seconds since each other process renewed its lease in `folder`, by path.

    The timestamp of this process's own `lease` serves as the current time, so the machines' clocks
    need not agree.
    """
    times = _lease_times(system, folder)
    if lease not in times:
        raise files.MissingResultError(
            f"{lease}: this sweep's lock file was removed by another process; "
            "check that no other sweep is writing to the folder, then try again"
        )
    now = times.pop(lease)
    return {path: (now - written).total_seconds() for path, written in times.items()}


def _renew(system: fs.FileSystem, lease: str) -> None:
    if system.type_name != "local":
        files.put(system, lease, _holder_name())
        return
    # `files.put` writes a temporary file, which the sweep's own clean-up could delete.
    with files.as_store_error(lease):
        os.utime(lease)


@contextlib.contextmanager
def _keep_renewing(
    system: fs.FileSystem, lease: str, give_way: Callable[[], None]
) -> Iterator[None]:
    """Renew a lease in a background thread, and call `give_way` if another writer takes over.

    That is the case if the lease was deleted, or if the same rival's lease remains active.
    """
    stopped = threading.Event()
    folder = lease.rpartition("/")[0]

    @retries.disabled()  # A delayed renewal could revive a lease that a rival has deleted.
    def renew() -> None:
        # The other writers' unexpired leases at each of the latest renewals.
        recent_rivals: list[set[str]] = []
        while not stopped.wait(RENEW_SECONDS):
            try:
                rival_ages = _lease_ages(system, folder, lease)
                active_rivals = {path for path, age in rival_ages.items() if age < LEASE_SECONDS}
                recent_rivals = [*recent_rivals, active_rivals][-MAX_CONTESTED_RENEWALS:]
                persistent_rivals: set[str] = set.intersection(*recent_rivals)
                if len(recent_rivals) == MAX_CONTESTED_RENEWALS and persistent_rivals:
                    give_way()
                    return
                _renew(system, lease)
            except files.MissingResultError:  # Another process has deleted this lease.
                give_way()
                return
            except files.StoreError:
                pass  # Retry at the next renewal.

    thread = threading.Thread(target=renew, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
