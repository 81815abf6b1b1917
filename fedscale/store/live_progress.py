"""The latest round and training loss of each run that is training, in `_progress/RUN.json`.

Result rows are saved only at evaluations, which may be hours apart.
"""

from __future__ import annotations

import json
import threading
from contextlib import suppress
from typing import NamedTuple

from fedscale.store.io import files
from fedscale.store.io.throttle import Throttle

_FOLDER = "_progress"


class LiveProgress(NamedTuple):
    """A run's latest round, and the clients' mean training loss in it, if they have trained."""

    round: int
    loss: float | None


def _name(run_id: str) -> str:
    return f"{_FOLDER}/{run_id}.json"


class ProgressWriter:
    """Publishes the progress of one run every few seconds. A short run writes nothing."""

    def __init__(self, folder: str, run_id: str) -> None:
        self._folder = folder
        self._name = _name(run_id)
        self._throttle = Throttle(folder, starts_with_pause=True)
        self._has_written = False
        self._latest = LiveProgress(0, None)
        self._timer: threading.Timer | None = None

    def update(self, progress: LiveProgress) -> None:
        """Note that a round has ended. Call `pause` when no further round follows."""
        self._latest = progress
        if self._timer and self._timer.is_alive():
            return
        if delay := self._throttle.seconds_until_due:  # The next round may take much longer.
            self._timer = threading.Timer(delay, self._throttle.call_if_due, [self._write])
            self._timer.start()
        else:
            self._throttle.call_if_due(self._write)

    def _write(self) -> None:
        files.write_bytes(self._folder, self._name, json.dumps(self._latest._asdict()).encode())
        self._has_written = True

    def pause(self) -> None:
        """Write nothing until the next `update`."""
        if self._timer:
            self._timer.cancel()
            self._timer.join()

    def close(self) -> None:
        """Delete the file, because the run has ended."""
        self.pause()
        if self._has_written:
            with suppress(files.StoreError):
                files.remove(self._folder, self._name)


def read(folder: files.Place, run_id: str) -> LiveProgress | None:
    """Return a run's progress, or None if it has published none that can be read."""
    with suppress(files.StoreError, TypeError, ValueError):
        return LiveProgress(**json.loads(files.read_bytes(folder, _name(run_id)) or b""))
    return None


def clear(folder: files.Place) -> None:
    """Delete what interrupted runs have left. The caller must hold the sweep's lock."""
    files.remove_folder(*files.locate(files.join(folder, _FOLDER)))
