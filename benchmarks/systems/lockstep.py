"""Run systems in separate processes that alternate after every few rounds.

Separate processes give each system its own peak memory and Python environment. Alternating exposes
all of them to the same background load. Memory is read from /proc, so this needs Linux.
"""

from __future__ import annotations

import json
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any

import psutil

MARKER = "lockstep:"


@dataclass(frozen=True)
class Case:
    """One measurement.

    Attributes:
        cohort: The clients per round; 0 for gossip, where all clients train.
        blocks, block_rounds: The number of timed blocks, and the rounds in each.
        settings: Additional fedscale settings.
    """

    model: str
    clients: int
    cohort: int = 10
    blocks: int = 7
    block_rounds: int = 1
    system: str = "fedscale"
    method: str = "fedavg"
    settings: dict[str, Any] = field(default_factory=dict, hash=False)

    @property
    def rounds(self) -> int:
        """The timed rounds, plus a warm-up round and a final round with evaluation."""
        return self.blocks * self.block_rounds + 2


def peak_gb(pid: int | str = "self") -> float:
    """Return the peak resident memory of a process."""
    return int(Path(f"/proc/{pid}/status").read_text().split("VmHWM:")[1].split()[0]) * 1024 / 1e9


def _sum_over_children(measure: Callable[[psutil.Process], float]) -> float:
    total = 0.0
    for child in psutil.Process().children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            total += measure(child)
    return total


def child_seconds() -> float:
    """Return the CPU time of this process's descendants."""
    return _sum_over_children(lambda child: sum(child.cpu_times()[:2]))


def child_gb() -> float:
    """Return the private memory of this process's descendants."""
    return _sum_over_children(lambda child: child.memory_full_info().uss) / 1e9


def wait_for_turn(row: object = None) -> None:
    """Let the other systems of `interleave` run."""
    print(f"\n{MARKER}null", flush=True)
    sys.stdin.readline()


def finish(measurements: dict[str, Any]) -> None:
    """Print a system's result for `interleave`."""
    print(f"\n{MARKER}{json.dumps(measurements)}", flush=True)


class Meter:
    """Measures the CPU time of this process and its descendants, pausing after each block."""

    def __init__(self, case: Case) -> None:
        self.case, self.round, self.children_gb = case, 0, 0.0
        self.seconds: list[float] = []
        self.start()

    def start(self) -> None:
        """Restart the clock, for example to exclude data generation."""
        self.started = child_seconds() + time.process_time()

    def end_round(self) -> None:
        """Count a round; at the end of a block, record it and wait for the other systems."""
        self.round += 1
        if (self.round - 1) % self.case.block_rounds or self.round == self.case.rounds:
            return
        self.seconds.append(time.process_time() + child_seconds() - self.started)
        self.children_gb = max(self.children_gb, child_gb())
        wait_for_turn()
        self.start()


def serve(run: Callable[[Case, Meter], dict[str, float]]) -> None:
    """Run the case given on the command line and print its measurements for `interleave`."""
    case = Case(**json.loads(sys.argv[1]))
    meter = Meter(case)
    report = run(case, meter)
    first, *blocks = meter.seconds
    measured = {
        "first_s": first,
        "seconds": [seconds / case.block_rounds for seconds in blocks],
        "peak_gb": peak_gb() + meter.children_gb,
    }
    finish(asdict(case) | measured | report)


def interleave(commands: Sequence[Sequence[Any]], env: dict[str, str]) -> list[dict[str, Any]]:
    """Run commands that call `serve`, one block at a time, and return their measurements."""
    results, processes, queue = {}, {}, deque(range(len(commands)))
    with ExitStack() as stack:
        logs = [stack.enter_context(tempfile.TemporaryFile("w+")) for _ in commands]
        while queue:
            index = queue.popleft()
            if index in processes:
                print(file=processes[index].stdin, flush=True)
            else:
                pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": logs[index]}
                process = subprocess.Popen(commands[index], env=env, text=True, **pipes)
                processes[index] = stack.enter_context(process)
                stack.callback(process.terminate)
            line = next((line for line in processes[index].stdout if line.startswith(MARKER)), "")
            if not line:
                logs[index].seek(0)
                raise SystemExit(f"{commands[index]} failed:\n{logs[index].read()[-4000:]}")
            results[index] = json.loads(line.removeprefix(MARKER))
            if results[index] is None:
                queue.append(index)
            else:
                processes[index].communicate()
            print(".", end="" if queue else "\n", file=sys.stderr, flush=True)
    return list(results.values())
