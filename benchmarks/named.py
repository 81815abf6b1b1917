"""Time the named benchmarks' training steps and evaluation beside plain PyTorch loops.

Command: python benchmarks/named.py [BENCHMARK...] [--repeats N] [--set KEY=VALUE]...

fedscale runs FedAvg, or D-PSGD without a server, with all its checks. Its time per step is that of
a whole round, including aggregation, divided by the clients' steps. The loop has the same model,
partition and cohorts. Each system has its own process with one thread, and they take turns after a
round of warm-up. Ratios are fedscale's CPU time over the loop's: the median and the range.

The large benchmarks have shorter rounds and fewer test samples; `--full` keeps their settings.
"""

from __future__ import annotations

import multiprocessing
import resource
import sys
import time
from collections.abc import Callable, Sequence
from multiprocessing.connection import Connection
from typing import Any

import click
import numpy as np
from systems.named_loop import Loop

import fedscale as fs
from fedscale.config import RunConfig
from fedscale.engine.client_actors import InlinePool
from fedscale.engine.devices import keep_freed_memory
from fedscale.engine.orchestrator import RoundOrchestrator
from fedscale.engine.problems import load_problem
from fedscale.models import passes

SHORTER: dict[str, dict[str, Any]] = {
    "heart": {},
    "mnist": {},
    "fmnist-server-v3": {},
    "fmnist-ring-v3": {},
    "fmnist-personal-v3": {},
    "niid-fmnist": {"local.steps": 8, "data.eval_size": 2000},
    "niid-cifar10": {"local.steps": 8, "data.eval_size": 2000},
    "ring-cifar10": {"local.steps": 1, "data.clients": 4, "data.eval_size": 64},
    "femnist": {"local.steps": 3, "regime.clients_per_round": 5, "data.eval_size": 500},
    "cifar100": {"local.steps": 3, "regime.clients_per_round": 2, "data.eval_size": 256},
    "personal-cifar100": {"local.steps": 2, "data.train_size": 8000, "data.eval_size": 500},
    "shakespeare": {"local.steps": 3, "regime.clients_per_round": 3, "data.eval_size": 128},
    "pacs": {"local.steps": 1, "data.eval_size": 32},
}
"""The settings that shorten each benchmark's rounds and evaluations."""
GIGABYTE = 1e9 if sys.platform == "darwin" else 1e9 / 1024
"""A gigabyte in the unit of `ru_maxrss`."""


class Fedscale:
    """A run that advances one round at a time."""

    def __init__(self, config: RunConfig, problem: Any) -> None:
        self.run = RoundOrchestrator(config, problem, problem.dataset, InlinePool(1, "cpu"))

    def sample(self) -> list[int]:
        """Start the next round, and return its cohort."""
        self.step = next(self.run.steps)
        return [*map(int, self.step.cohort.ids)]

    def train(self, cohort: Sequence[int]) -> int:
        """Run the round that `sample` started, and return the number of steps."""
        executor = self.run.executor
        return int(executor.collect(executor.submit(self.step))["gradient_steps"])

    def evaluate(self) -> None:
        """Compute all metrics of an evaluation."""
        self.run.executor.evaluate(self.step.round, self.run.evaluated)


def serve(pipe: Connection, kind: Callable[..., Any], config: RunConfig) -> None:
    """Build a system, and answer each call of a method with its result, time and peak memory."""
    passes.use_threads(1)
    keep_freed_memory()  # fedscale does this itself; the loop gains from it, too.
    system = kind(config, load_problem(config))
    while True:
        method, arguments = pipe.recv()
        started = time.process_time()
        result = getattr(system, method)(*arguments)
        seconds = time.process_time() - started
        pipe.send((result, seconds, resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / GIGABYTE))


class Remote:
    """A system in its own process, so that it has its own peak memory."""

    def __init__(self, kind: Callable[..., Any], config: RunConfig) -> None:
        self.pipe, other_end = multiprocessing.Pipe()
        context = multiprocessing.get_context("fork")
        self.process = context.Process(target=serve, args=(other_end, kind, config), daemon=True)
        self.process.start()
        other_end.close()  # Otherwise, `recv` would wait forever if the process fails.
        self.peak_gb = 0.0

    def call(self, method: str, *arguments: Any) -> tuple[Any, float]:
        """Return the result of one of the system's methods and its CPU seconds."""
        self.pipe.send((method, arguments))
        result, seconds, self.peak_gb = self.pipe.recv()
        return result, seconds


def configuration(name: str, settings: dict[str, Any]) -> RunConfig:
    """Return a benchmark's configuration for FedAvg or D-PSGD on one thread of a CPU."""
    method = "dpsgd" if "ring" in name else "fedavg"
    # The last round is evaluated on all test samples, so the measurement must not reach it.
    common = {"cpus_per_worker": 1, "gpus_per_worker": "0", "rounds": 1000}
    return fs.preset(method, benchmark=name, **common | settings)


def summary(seconds: np.ndarray) -> str:
    """Describe the times (repeats, 2) of fedscale and the loop."""
    ratios = seconds[:, 0] / seconds[:, 1]
    spread = f"({ratios.min():.2f} to {ratios.max():.2f})"
    return f"{1000 * np.median(seconds[:, 0]):8.2f} ms {np.median(ratios):5.2f} {spread}"


def compare(name: str, settings: dict[str, Any], repeats: int) -> None:
    """Print one benchmark's line."""
    config = configuration(name, settings)
    ours = Remote(Fedscale, config)
    cohort, _ = ours.call("sample")  # The loop starts later, so the data is downloaded only once.
    systems = ours, Remote(Loop, config)
    steps = np.zeros((repeats + 1, len(systems)))
    evaluations = np.zeros_like(steps)
    for repeat in range(repeats + 1):
        for column, system in enumerate(systems):
            count, seconds = system.call("train", cohort)
            steps[repeat, column] = seconds / count
        for column, system in enumerate(systems):
            _, evaluations[repeat, column] = system.call("evaluate")
        cohort, _ = ours.call("sample")
    for system in systems:
        system.process.terminate()
    memory = f"{ours.peak_gb:.2f} GB (loop: {systems[1].peak_gb:.2f})"
    line = f"step {summary(steps[1:])}  evaluation {summary(evaluations[1:])}  {memory}"
    print(f"{name:18} {line}", flush=True)


@click.command(help=__doc__)
@click.argument("benchmarks", nargs=-1, type=click.Choice([*SHORTER]))
@click.option("--repeats", type=click.IntRange(1), default=5, show_default=True)
@click.option("--set", "changes", multiple=True, metavar="KEY=VALUE", help="Change a setting.")
@click.option("--full", is_flag=True, help="Do not shorten the rounds and evaluations.")
def main(benchmarks: tuple[str, ...], repeats: int, changes: tuple[str, ...], full: bool) -> None:
    """Measure the chosen benchmarks, or all of them."""
    pairs = (change.partition("=") for change in changes)
    settings = {key: value for key, _, value in pairs}
    for name in benchmarks or SHORTER:
        compare(name, settings if full else SHORTER[name] | settings, repeats)


if __name__ == "__main__":
    main()
