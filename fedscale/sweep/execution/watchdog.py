"""Notice runs that make no progress, say where they are stuck, and end them if the user says so.

The driver measures the silence, because a stuck process may be unable to run any Python code.
"""

from __future__ import annotations

import math
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, NamedTuple

import ray

from fedscale.cluster.heartbeat import Beat, Heartbeat, kill_trial, take_progress
from fedscale.cluster.node_check import on_node
from fedscale.cluster.stacks import ActorProcess, StackFrame, describe_location, read_stacks
from fedscale.config import RunConfig
from fedscale.sweep.execution.backlog import REFRESH_S
from fedscale.sweep.execution.nodes import Nodes
from fedscale.sweep.execution.outcomes import Outcome

NOTICE_S = 120.0
"""The least silence after which a run is named."""
FIRST_NOTICE_S = 600.0
"""The same before an attempt's first evaluation, while its pace is unknown."""
PACE_FACTOR = 10
"""A run is named only if its silence is this many times as long as any that it has ended."""
START_FACTOR = 3
"""Before an attempt's first evaluation, the user's limit is this many times as long."""
REMINDER_FACTOR = 4
"""A run is named again whenever its silence has grown by this factor."""
PROGRESS_S = 60.0
"""The least time between two printed progress messages of the workers."""
INSPECTION_S = 180.0
"""The time that nodes get to send stacks. Ray declares a frozen node dead well before it ends."""
WAIT_FACTOR = 10
MIN_WAIT_S = 3600.0
"""Even one of the `_WAITS` is ended once it exceeds both this and `WAIT_FACTOR` times the limit."""
_WAITS = {
    "a download": (
        "/fedscale/data/builtin/download.py",
        "/fedscale/models/pretrained/hub.py",
        "/huggingface_hub/",
        "/torch/hub.py",
        "/torchvision/datasets/utils.py",
    ),
    "the store": (
        "/fedscale/store/io/files.py",
        "/fedscale/store/io/folders.py",
        "/outage.py:back_off",
    ),
    "workers to start": ("/engine/client_actors.py:_wait", "/engine/client_actors.py:replace"),
}
"""The code in which silence says nothing about a run's settings, by what it waits for."""
_WORKER_CALL = ("/engine/client_actors.py:_dispatch",)

Stacks = dict[ActorProcess, list[StackFrame]]


class Hang(NamedTuple):
    """Why the watchdog has ended an attempt."""

    outcome: Outcome
    node_ids: list[str]
    reason: str
    log: str


class Inspection:
    """Collects the stacks of a run's processes in the background."""

    def __init__(self, processes: list[ActorProcess]) -> None:
        self._processes = processes
        self._answers = [
            on_node(node_id, read_stacks).remote([p for p in processes if p.node_id == node_id])
            for node_id in {process.node_id for process in processes}
        ]

    def poll(self, is_overdue: bool) -> Stacks | None:
        """Return the stacks in the order of the processes, or None to wait longer."""
        answers, missing = ray.wait(self._answers, num_returns=len(self._answers), timeout=0)
        if missing and not is_overdue:
            return None
        stacks: Stacks = {process: [] for process in self._processes}
        for answer in answers:
            with suppress(ray.exceptions.RayError):
                stacks |= ray.get(answer)
        return stacks


@dataclass
class _Watched:
    """A Tune trial. All times are seconds of its current silence."""

    trial: Any
    heartbeat: Heartbeat
    beat: Beat | None = None
    has_result: bool = False
    silence: float = 0.0
    longest_silence: float = 0.0
    named_at: float = 0.0
    inspected_at: float = 0.0
    excused_until: float = 0.0
    is_waiting: bool = False
    inspection: Inspection | None = None
    hang: Hang | None = None

    def note_progress(self) -> None:
        self.longest_silence = max(self.longest_silence, self.silence)
        self.silence = self.named_at = self.excused_until = 0.0
        self.is_waiting = False
        self.inspection = None


class Watchdog:
    """Watches the trials of one stage.

    Args:
        nodes: Names the nodes, and prints lines.
        limit: The seconds of silence after which an attempt is ended, or None to end nothing.
        title: Returns a run's title.
    """

    def __init__(
        self, nodes: Nodes, limit: float | None, title: Callable[[RunConfig], str]
    ) -> None:
        self._nodes = nodes
        self._limit = limit or math.inf
        self._title = title
        self._watched: dict[str, _Watched] = {}
        self._checked_at = time.monotonic()
        self._slowest_start = 0.0
        self._progress_shown_at = -math.inf

    def add(self, trial: Any) -> None:
        """Make a trial send heartbeats once it has begun."""
        key = trial.config["heartbeat"] = f"fedscale-heartbeat-{uuid.uuid4().hex}"
        self._watched[trial.trial_id] = _Watched(trial, Heartbeat(key))

    def waiting_trials(self) -> Iterator[Any]:
        """Yield the trials that have not begun."""
        trials = (watched.trial for watched in self._watched.values())
        return (trial for trial in trials if trial.status == trial.PENDING)

    def note_result(self, trial_id: str) -> None:
        """Record that a trial has reached an evaluation."""
        if watched := self._watched.get(trial_id):
            watched.note_progress()
            if not watched.has_result:
                self._slowest_start = max(self._slowest_start, watched.longest_silence)
            watched.has_result = True

    def note_death(self, trial_id: str) -> tuple[list[ActorProcess], Hang | None]:
        """Return the processes of a trial that died while it trained, or else [], and any hang."""
        watched = self._watched[trial_id]
        beat = watched.heartbeat.read()
        watched.heartbeat.end()
        return beat.processes if beat else [], watched.hang

    def remove(self, trial_id: str) -> None:
        """Forget a trial that has ended."""
        self._watched.pop(trial_id, None)

    def clear(self) -> None:
        """Forget all trials, after their experiment has ended."""
        self._watched.clear()

    def check(self) -> None:
        """Look at every running trial. Call this about every `REFRESH_S` seconds."""
        now = time.monotonic()
        # After a longer pause, the driver was suspended or busy, and the runs may have been too.
        elapsed = min(now - self._checked_at, 2 * REFRESH_S)
        self._checked_at = now
        for watched in self._watched.values():
            if watched.trial.status != watched.trial.RUNNING or watched.hang:
                continue
            beat = watched.heartbeat.read()
            if beat is None or beat != watched.beat:
                if beat and watched.beat and set(watched.beat.processes) - set(beat.processes):
                    watched.has_result = False  # The replacement of a process starts slowly too.
                watched.beat = beat
                watched.note_progress()
            else:
                watched.silence += elapsed
                self._relay_progress(watched, now)
                self._follow_up(watched, beat.processes)

    def _relay_progress(self, watched: _Watched, now: float) -> None:
        """End a trial's silence if a worker has reported progress within its call."""
        run = watched.trial.config["run"]
        if message := take_progress(run.run_id):
            watched.note_progress()
            if now - self._progress_shown_at >= PROGRESS_S:
                self._progress_shown_at = now
                self._nodes.tell(message)

    def _follow_up(self, watched: _Watched, processes: list[ActorProcess]) -> None:
        if not all(self._nodes.is_alive(process.node_id) for process in processes):
            watched.note_progress()  # The run is recovering from a lost node.
        elif watched.inspection:
            is_overdue = watched.silence - watched.inspected_at > INSPECTION_S
            if stacks := watched.inspection.poll(is_overdue):
                watched.inspection = None
                self._judge(watched, stacks)
        elif watched.silence > min(self._next_notice(watched), self._deadline(watched)):
            watched.inspected_at = watched.silence
            watched.inspection = Inspection(processes)

    def _next_notice(self, watched: _Watched) -> float:
        least = NOTICE_S
        if not watched.has_result:
            least = max(FIRST_NOTICE_S, START_FACTOR * self._slowest_start)
        return max(least, PACE_FACTOR * watched.longest_silence, REMINDER_FACTOR * watched.named_at)

    def _deadline(self, watched: _Watched) -> float:
        limit = self._limit if watched.has_result else START_FACTOR * self._limit
        return watched.excused_until + limit

    def _judge(self, watched: _Watched, stacks: Stacks) -> None:
        """Name a silent run, or end it."""
        busy = _busy(stacks)
        node_ids = list(dict.fromkeys(process.node_id for process in busy))
        wait = _awaited(stacks)
        place = f"waiting for {wait}" if wait else describe_location(next(iter(busy.values())))
        text = f"no progress for {watched.silence:.0f} s, {place}"
        was_waiting, watched.is_waiting = watched.is_waiting, bool(wait)
        may_wait = watched.silence < max(MIN_WAIT_S, WAIT_FACTOR * self._limit)
        if may_wait and (wait or was_waiting):  # A wait may have lasted until just now.
            watched.excused_until = watched.silence
        elif watched.inspected_at > self._deadline(watched):
            reason = f"{text}; if the run is only slow, raise --max-silence (max_silence=)"
            # A process that does not answer may be waiting for a disk, so it gets no score either.
            is_own_fault = all(busy.values()) and not (wait or was_waiting)
            outcome = Outcome.HANG if is_own_fault else Outcome.MACHINE_ERROR
            watched.hang = Hang(outcome, node_ids, reason, self._format(busy))
            kill_trial(watched.trial)
            return
        if watched.silence > self._next_notice(watched):
            watched.named_at = watched.silence
            if not wait and self._limit == math.inf:
                text += "; it may be slow or hung, and only --max-silence SECONDS would end it"
            title = self._title(watched.trial.config["run"])
            self._nodes.tell(f"{title} on {self._nodes.names(node_ids)}: {text}")

    def _format(self, stacks: Stacks) -> str:
        lines = []
        for process, frames in stacks.items():
            node = self._nodes.names([process.node_id])
            lines.append(f"Stack of process {process.pid} on {node} (most recent call last):")
            lines += [
                f'  File "{file}", line {line}, in {name}' for file, line, name in frames[::-1]
            ]
        return "\n".join([*lines, ""])


def _is_in(frames: list[StackFrame], places: tuple[str, ...]) -> bool:
    return any(place in f"{frame.file}:{frame.function}" for frame in frames for place in places)


def _busy(stacks: Stacks) -> Stacks:
    """Return the workers that are inside a call or do not answer, or else the orchestrator."""
    orchestrator, *workers = stacks
    busy = [
        worker for worker in workers if not stacks[worker] or _is_in(stacks[worker], _WORKER_CALL)
    ]
    return {process: stacks[process] for process in busy or [orchestrator]}


def _awaited(stacks: Stacks) -> str:
    frames = [frame for stack in stacks.values() for frame in stack]
    return next((wait for wait, places in _WAITS.items() if _is_in(frames, places)), "")
