"""Let a sweep's runs obey `fedscale runs stop`, and tell its log how far they have come."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress

from fedscale.config import RunConfig
from fedscale.config.matching import matches
from fedscale.store import live_progress, stop_requests
from fedscale.store.io import files, retries
from fedscale.store.io.throttle import Throttle
from fedscale.store.stop_requests import StopRequest

MAX_LOGGED_RUNS = 8


@contextmanager
def steerable(folder: str, is_lock_lost: Callable[[], bool]) -> Iterator[None]:
    """Confine the requests and the progress in a sweep's folder to the `with` block."""
    _clear(folder)
    try:
        yield
    finally:
        if not is_lock_lost():
            with suppress(files.StoreError), retries.disabled():  # The next command clears them.
                _clear(folder)


def _clear(folder: str) -> None:
    stop_requests.clear(folder)
    live_progress.clear(folder)


class StopRequests:
    """One process's view of a sweep's requests, which it renews every few seconds."""

    def __init__(self, folder: str) -> None:
        self._folder = folder
        self._throttle = Throttle(folder, starts_with_pause=False)
        self._requests: list[StopRequest] = []

    def include(self, run: RunConfig) -> bool:
        """Return whether the user has asked for a run to stop."""
        self._throttle.call_if_due(self._read)
        return any(_selects(request, run) for request in self._requests)

    def _read(self) -> None:
        self._requests = stop_requests.read(self._folder)


def _selects(request: StopRequest, run: RunConfig) -> bool:
    if run.run_id in request.run_ids:
        return True
    if not request.settings:
        return False
    values = run.flat()
    for key, text in request.settings:
        words = [text, *text.split(",")]
        if key == "method":  # Tables print FedAvg for fedavg.
            words += [word.lower() for word in words]
        if key not in values or not any(matches(values[key], word) for word in words):
            return False
    return True


def describe_running(
    folder: str, runs: Sequence[RunConfig], title: Callable[[RunConfig], str]
) -> list[str]:
    """Return a line with the round and the loss for each of the first runs that are training."""
    lines = []
    for run in runs[:MAX_LOGGED_RUNS]:
        with retries.disabled():
            progress = live_progress.read(folder, run.run_id)
        if progress is not None:
            loss = "" if progress.loss is None else f", loss {progress.loss:.4g}"
            lines.append(f"{title(run)}: round {progress.round}/{run.total_steps}{loss}")
    if lines and len(runs) > MAX_LOGGED_RUNS:
        lines.append("`fedscale watch` shows the other runs")
    return lines
