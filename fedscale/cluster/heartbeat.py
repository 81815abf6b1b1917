"""Tell the driver where a trial runs, and that it makes progress between two evaluations."""

from __future__ import annotations

import json
import math
import sys
import time
from collections.abc import Iterable
from typing import Any, NamedTuple

from fedscale.cluster import ray_internals
from fedscale.cluster.stacks import ActorProcess, this_process

INTERVAL_S = 1.0
"""The least time between two beats with the same processes."""


class Beat(NamedTuple):
    """A trial's latest sign of progress. Its own process precedes those of its workers."""

    number: int
    processes: list[ActorProcess]


class Heartbeat:
    """Publishes the beats of one trial under `key`, or does nothing if that is empty."""

    def __init__(self, key: str) -> None:
        self._key = key
        self._latest = Beat(0, [])
        self._sent_at = -math.inf

    def send(self, workers: Iterable[ActorProcess] = ()) -> None:
        """Note that the trial has made progress."""
        if not self._key:
            return
        processes = [this_process(), *workers]
        if processes != self._latest.processes or time.monotonic() - self._sent_at > INTERVAL_S:
            self._sent_at = time.monotonic()
            self._latest = Beat(self._latest.number + 1, processes)
            ray_internals.put_value(self._key, json.dumps(self._latest))

    def read(self) -> Beat | None:
        """Return the latest beat, or None if the trial has not begun or has withdrawn it."""
        stored = ray_internals.get_value(self._key)
        if stored is None:
            return None
        number, processes = json.loads(stored)
        return Beat(number, [ActorProcess(*fields) for fields in processes])

    def end(self) -> None:
        """Withdraw the latest beat."""
        if self._key:
            ray_internals.delete_value(self._key)


def report_progress(run_id: str, message: str) -> None:
    """Print a step of a worker's long call, and leave it for the driver of a sweep.

    Heartbeats and printed output reach the driver only after the call has returned.
    """
    print(message, file=sys.stderr, flush=True)
    ray = sys.modules.get("ray")
    if ray is not None and ray.is_initialized():
        ray_internals.put_value(_progress_key(run_id), message)


def take_progress(run_id: str) -> str:
    """Remove and return a run's latest message from `report_progress`, or "" without one."""
    key = _progress_key(run_id)
    message = ray_internals.get_value(key)
    if message is None:
        return ""
    ray_internals.delete_value(key)
    return message.decode()


def _progress_key(run_id: str) -> str:
    import ray

    job_id = ray.get_runtime_context().get_job_id()  # Two sweeps can train the same run.
    return f"fedscale-progress-{job_id}-{run_id}"


def kill_trial(trial: Any) -> None:
    """End a Tune trial whose heartbeat has stopped. Ray then ends its workers too."""
    ray_internals.kill_actor(trial)
