"""Ask a Ray actor on any node where it is, even if it is stuck in compiled code.

`faulthandler` writes the stack from a signal handler, so it does not need the interpreter's lock.
"""

from __future__ import annotations

import faulthandler
import os
import re
import signal
import sys
import time
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import NamedTuple

from fedscale.cluster import ray_internals
from fedscale.identity.modules import is_users_file

SIGNAL = signal.SIGURG
"""A process without a handler ignores this signal."""
ANSWER_S = 2.0
"""The time that processes get to write their stacks."""


class ActorProcess(NamedTuple):
    """A process that writes its stack to `stack_file` on request, and prints to `output_file`."""

    node_id: str
    pid: int
    stack_file: str
    output_file: str = ""


class StackFrame(NamedTuple):
    """One call in a stack."""

    file: str
    line: str
    function: str

    def __str__(self) -> str:
        return f"{Path(self.file).name}:{self.line} in {self.function}"


@cache
def this_process() -> ActorProcess:
    """Make this Ray actor answer `read_stacks`, and return how to reach it."""
    import ray

    folder = ray_internals.log_folder()
    path = folder / f"fedscale-stack-{os.getpid()}.txt"
    output_path = folder / f"fedscale-output-{os.getpid()}.txt"
    with suppress(OSError):  # A full disk must not stop training.
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW, 0o600)
        # Reading the frames of other threads while they run could crash the process.
        faulthandler.register(SIGNAL, descriptor, all_threads=False)
    node_id = ray.get_runtime_context().get_node_id()
    return ActorProcess(node_id, os.getpid(), str(path), str(output_path))


def output_file() -> str:
    """Return the file from which others take this actor's output if it dies; "" without Ray."""
    ray = sys.modules.get("ray")
    # `this_process` would start Ray.
    return this_process().output_file if ray is not None and ray.is_initialized() else ""


def read_stacks(processes: list[ActorProcess]) -> dict[ActorProcess, list[StackFrame]]:
    """Return the stacks of processes on this node, innermost call first; [] without an answer."""
    for process in processes:
        with suppress(OSError):
            os.truncate(process.stack_file, 0)
            os.kill(process.pid, SIGNAL)
    time.sleep(ANSWER_S)
    return {process: _read_stack(Path(process.stack_file)) for process in processes}


def _read_stack(path: Path) -> list[StackFrame]:
    try:
        return parse_stack(path.read_text(errors="replace"))
    except OSError:
        return []


def parse_stack(text: str) -> list[StackFrame]:
    """Return the calls in a stack that `faulthandler` has written, innermost call first."""
    return [StackFrame(*call) for call in re.findall(r'File "(.*)", line (\S+) in (.*)', text)]


def describe_location(frames: list[StackFrame]) -> str:
    """Name the innermost call, and the user's code that has led to it."""
    if not frames:
        return "in a process that does not answer"
    users_frame = next((frame for frame in frames if is_users_file(frame.file)), frames[0])
    return f"at {users_frame}" if users_frame == frames[0] else f"at {users_frame} ({frames[0]})"
