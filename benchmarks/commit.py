"""Measure the share of a run's time spent writing results and checkpoints to disk.

Command: python benchmarks/commit.py
"""

from __future__ import annotations

import os
import platform
import tempfile
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import click
from rich.console import Console
from rich.table import Table

from fedscale.config import RunConfig, preset
from fedscale.engine import pools
from fedscale.engine.orchestrator import RoundOrchestrator, Sink
from fedscale.engine.problems import Problem, load_problem
from fedscale.records import checkpoint, files, store

STAGES = {
    "round and client results": (store, "write_rows"),
    "run metadata": (store, "write_run"),
    "checkpoint": (checkpoint, "write"),
}


class Clock:
    """Accumulates inclusive times and call counts by name."""

    def __init__(self) -> None:
        self.seconds: Counter[str] = Counter()
        self.calls: Counter[str] = Counter()

    def around(self, name: str, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap a function so that its calls are timed."""

        def timed(*args: Any, **kwargs: Any) -> Any:
            start = time.perf_counter()
            try:
                return function(*args, **kwargs)
            finally:
                self.seconds[name] += time.perf_counter() - start
                self.calls[name] += 1

        return timed

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Time the stages of a commit and all fsync calls within the context."""
        watched = {**STAGES, "of these: fsync": (os, "fsync")}
        originals = {name: getattr(*place) for name, place in watched.items()}
        try:
            for name, place in watched.items():
                setattr(*place, self.around(name, originals[name]))
            yield
        finally:
            for name, place in watched.items():
                setattr(*place, originals[name])


def measure(config: RunConfig, problem: Problem, root: str) -> tuple[Clock, float, int]:
    """Run all rounds; return the clock, the total seconds and the bytes on disk."""
    clock = Clock()
    sink = Sink(root, f"every-{config.eval_every}")
    run = RoundOrchestrator(config, problem, problem.dataset, pools.make_pool(config, 0.0), sink)
    start = time.perf_counter()
    with clock.watching():
        while not run.done:
            run.advance()
    seconds = time.perf_counter() - start
    system, folder = files.locate(files.join(root, sink.sweep))
    entries = system.get_file_info(files.fs.FileSelector(folder, recursive=True))
    return clock, seconds, sum(info.size or 0 for info in entries)


def report(clock: Clock, seconds: float, written: int, config: RunConfig) -> Table:
    """Return a table of each stage's time per commit and share of the run."""
    commits = config.total_steps // config.eval_every
    table = Table("part of a commit", "calls", "ms per commit", "% of the run")
    total = sum(clock.seconds[name] for name in STAGES)
    rows = [(name, clock.calls[name], clock.seconds[name]) for name in clock.seconds]
    for name, calls, spent in [*rows, ("total", commits, total)]:
        share = f"{100 * spent / seconds:.2f}"
        table.add_row(name, str(calls), f"{1000 * spent / commits:.1f}", share)
    table.caption = (
        f"{config.total_steps} rounds, evaluated every {config.eval_every}: {seconds:.1f} s, "
        f"{seconds / config.total_steps:.2f} s a round; {written / 1000:.0f} kB on disk"
    )
    return table


@click.command()
@click.option("--results", default="", help="Folder or URI (default: a temporary folder).")
@click.option("--rounds", default=10, show_default=True)
@click.option("--eval-every", default="1,5", show_default=True, help="Rounds between two commits.")
@click.option("--method", default="dfrost", show_default=True)
def main(results: str, rounds: int, eval_every: str, method: str) -> None:
    """Time the commits of a run of the offline scale in one process."""
    console = Console(width=100)
    problem = load_problem(preset(method, "offline", workers=0))
    console.print(f"{method}, offline scale, one process; {platform.machine()}")
    with tempfile.TemporaryDirectory(dir=".", prefix="commit-") as folder:
        for every in [int(word) for word in eval_every.split(",")]:
            config = preset(method, "offline", workers=0, rounds=rounds, eval_every=every)
            console.print(report(*measure(config, problem, results or folder), config))


if __name__ == "__main__":
    main()
