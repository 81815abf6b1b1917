"""The requests of `fedscale runs stop`, which reach a sweep's runs through its folder.

A request holds only for the command that is running. That command deletes all requests when it
starts and ends.
"""

from __future__ import annotations

import uuid
from dataclasses import dataclass

from fedscale.store.io import files
from fedscale.store.io.documents import Documents


@dataclass(frozen=True)
class StopRequest:
    """The runs to stop."""

    run_ids: list[str]
    settings: list[tuple[str, str]]
    """The (key, typed values) that select runs which have not started yet; empty for none."""


_REQUESTS = Documents("_stop", StopRequest)


def add(folder: files.Place, request: StopRequest) -> None:
    """Store a request. This needs no lock."""
    _REQUESTS.write(folder, uuid.uuid4().hex, request)


def read(folder: files.Place) -> list[StopRequest]:
    """Return a sweep's requests."""
    return _REQUESTS.read(folder)


def clear(folder: files.Place) -> None:
    """Delete a sweep's requests."""
    files.remove_folder(*files.locate(files.join(folder, _REQUESTS.subfolder)))
