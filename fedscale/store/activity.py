"""What a sweep's driver is doing, or why it has stopped, for `fedscale watch`.

The driver replaces `<sweep>/_activity.json` whenever its state changes. A killed driver cannot
record its end, so `read` trusts an unfinished state only while the sweep's lock is held.
"""

from __future__ import annotations

import json
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass, replace
from typing import Literal

from pydantic import TypeAdapter

from fedscale.core.credentials import without_credentials
from fedscale.store.history import provenance
from fedscale.store.history.commands import COMMANDS
from fedscale.store.io import files, lock, retries
from fedscale.store.parquet import reading

NAME = "_activity.json"
State = Literal["preparing", "waiting", "training", "stopped", "finished"]
_ENDED = ("stopped", "finished")


@dataclass(frozen=True)
class Activity:
    """The state of a sweep's driver."""

    state: State
    reason: str
    since: str
    """The time at which the driver entered the state."""
    host: str
    is_lost: bool = False
    """Whether the driver has gone without a word, at some time after `since`."""


class _Recorder:
    """Stores the states of the driver in this process."""

    def __init__(self, folder: files.Place) -> None:
        self._folder = folder
        self._stored: Activity | None = None

    def enter(self, state: State, reason: str) -> None:
        reason = " ".join(without_credentials(reason).split())
        activity = Activity(state, reason, provenance.now(), socket.gethostname())
        if self._stored and self._stored.state == state:
            activity = replace(activity, since=self._stored.since)
        if activity == self._stored:
            return
        # An unreachable store must neither delay the driver nor hide the error that stops it.
        with suppress(files.StoreError), retries.disabled():
            _write(self._folder, activity)
            self._stored = activity


_recorders: list[_Recorder] = []


@contextmanager
def recorded(
    folder: files.Place, stop_reason: Callable[[], str], is_lock_lost: Callable[[], bool]
) -> Iterator[None]:
    """Store the states of the driver that runs the `with` block. It must hold the sweep's lock.

    Args:
        folder: The sweep's folder or URI.
        stop_reason: Returns why the block has ended before its work was done, or "".
        is_lock_lost: Returns whether another driver has taken over the folder.
    """
    recorder = _Recorder(folder)
    _recorders.append(recorder)
    reason = ""
    try:
        recorder.enter("preparing", "")
        yield
        reason = stop_reason()
    except BaseException as error:
        reason = "interrupted" if isinstance(error, KeyboardInterrupt) else _describe(error)
        raise
    finally:
        _recorders.remove(recorder)
        if not is_lock_lost():
            recorder.enter("stopped" if reason else "finished", reason)


def _describe(error: BaseException) -> str:
    is_own_message = type(error).__module__.startswith("fedscale.")
    return str(error) if is_own_message else files.describe_error(error)


def report(state: Literal["preparing", "waiting", "training"], reason: str = "") -> None:
    """Store the driver's state. Outside `recorded`, or if nothing has changed, do nothing."""
    for recorder in _recorders[-1:]:
        recorder.enter(state, reason)


def read(folder: files.Place) -> Activity | None:
    """Return the state of the sweep's latest driver, or None if it has recorded none."""
    activity = _read(folder)
    if activity is None or activity.state in _ENDED or lock.is_locked(folder):
        return activity
    # The driver may have ended normally since the file was read.
    activity = _read(folder) or activity
    return activity if activity.state in _ENDED else _as_lost(activity)


def record_loss(folder: files.Place) -> None:
    """Store that a driver has gone, since the caller's lock would otherwise pass for its lock."""
    activity = _read(folder)
    if activity and activity.state not in _ENDED:
        _write(folder, _as_lost(activity))


def _as_lost(activity: Activity) -> Activity:
    reason = (
        f"its driver on {activity.host} was {activity.state} and no longer holds this folder's "
        "lock, so it was killed, its machine was lost, or this is a copy; repeat the command to "
        "resume, or shut down any rented workers"
    )
    return replace(activity, state="stopped", reason=reason, is_lost=True)


def _write(folder: files.Place, activity: Activity) -> None:
    files.write_bytes(folder, NAME, json.dumps(asdict(activity)).encode())


def _read(folder: files.Place) -> Activity | None:
    try:
        activity = TypeAdapter(Activity).validate_json(files.read_bytes(folder, NAME) or b"")
    except ValueError:
        return None
    # A later command may come from a merged copy, or may have stored no state.
    is_latest = all(command.precedes(activity.since) for command in COMMANDS.read(folder))
    return activity if is_latest else None


def sweeps_without_runs(root: files.Place) -> list[str]:
    """Return the sweeps in a results folder that have started but have stored no run."""
    names = files.subfolders(root)
    folders = {name: files.join(root, name) for name in names if name[0] not in "._"}
    return [
        name
        for name, folder in folders.items()
        if not reading.is_sweep(folder) and files.read_bytes(folder, NAME) is not None
    ]
