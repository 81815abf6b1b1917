"""Measure the time and memory that privacy and compression add to the CNN workload of peers.py.

Command: python benchmarks/update_costs.py [time] [memory] [--rounds N] [--population N]

`time`: ten clients train on 600 random images each, in one thread. After a warm-up round, the cases
alternate round by round. Whole rounds are timed in CPU seconds, including the storage of residuals.
The overhead is the median ratio to the same round without privacy or compression.

`memory`: 100 clients are sampled in each of 30 rounds and take one step on two images, with
checkpoints on disk. Each case runs in a new process, at a population and at ten times that, on the
same dataset. Memory is read from /proc, so this needs Linux.
"""

from __future__ import annotations

import multiprocessing
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from typing import Any

import click
import numpy as np
import pandas as pd
from systems.lockstep import peak_gb

import fedscale as fs
from fedscale.engine.orchestrator import RoundOrchestrator, Sink
from fedscale.engine.pools import InlinePool
from fedscale.engine.problems import load_problem

WORKLOAD = {
    "data.partition": "iid",
    "backbone.channels": "16-32",
    "local.lr": 0.05,
    "local.epochs": 1,
    "local.batch_size": 20,
    "workers": 1,
}
CASES: dict[str, dict[str, Any]] = {
    "none": {},
    "central privacy": {"privacy.noise": 0.01},
    "local privacy": {"privacy.noise": 0.01, "privacy.mode": "local"},
    **{name: {"compression.name": name} for name in ("topk", "randk", "quantize")},
}
TIMED = [*(("fedavg", case) for case in CASES), ("dpsgd", "none"), ("dpsgd", "topk")]
MEMORY_CASES = "none", "central privacy", "topk"


def start(method: str, images: int, settings: dict[str, Any], root: str = "") -> RoundOrchestrator:
    """Set up a run on random images in this process, with results and checkpoints under `root`."""
    x = np.random.default_rng(0).integers(256, size=(images + 10, 28, 28), dtype=np.uint8)
    y = np.arange(len(x)) % 10
    data = {"data": ((x[10:], y[10:]), (x[:10], y[:10]))}
    config = fs.preset(method, "paper", data | WORKLOAD | settings)
    problem, sink = load_problem(config), Sink(root, "update_costs")
    return RoundOrchestrator(config, problem, problem.dataset, InlinePool(1, "cpu"), sink)


def advance(run: RoundOrchestrator) -> float:
    """Train until the next evaluation and return the CPU seconds that this took."""
    started = time.process_time()
    run.advance()
    click.echo(".", nl=False, err=True)
    return time.process_time() - started


def measure_time(rounds: int) -> Iterator[dict[str, Any]]:
    """Yield each case's CPU seconds per round and its overhead in percent."""
    shared = {"data.clients": 10, "regime.participation": 1, "eval_every": 1, "rounds": rounds + 2}
    runs = {(method, case): start(method, 6000, shared | CASES[case]) for method, case in TIMED}
    seconds: dict[tuple[str, str], list[float]] = {key: [] for key in runs}
    for round in range(rounds + 1):
        for key in reversed(runs) if round % 2 else runs:
            seconds[key].append(advance(runs[key]))
    for (method, case), (_, *values) in seconds.items():
        overhead = 100 * (np.divide(values, seconds[method, "none"][1:]) - 1)
        yield {
            "method": method,
            "case": case,
            "round_s": np.median(values),
            "overhead_%": np.median(overhead),
            "min_%": overhead.min(),
            "max_%": overhead.max(),
        }


def run_sampled(case: str, clients: int, images: int) -> dict[str, Any]:
    """Run FedAvg with client sampling; return the peak memory and the size of stored residuals."""
    settings = {"data.clients": clients, "regime.clients_per_round": 100, "rounds": 30}
    settings |= {"eval_every": 10, "local.steps": 1, "local.batch_size": 2}
    with tempfile.TemporaryDirectory() as folder:
        run, seconds = start("fedavg", images, settings | CASES[case], folder), []
        while not run.done:
            seconds.append(advance(run) / settings["eval_every"])
        state = run.pool.workers[0].state
        return {
            "case": case,
            "clients": clients,
            "round_s": np.median(seconds),
            "peak_gb": peak_gb(),
            "residuals_gb": len(state.stateful_clients()) * state.private_row_bytes / 1e9,
        }


def measure_memory(population: int) -> Iterator[dict[str, Any]]:
    """Yield each case's peak memory with `population` clients and with ten times as many."""
    context = multiprocessing.get_context("spawn")
    for case in MEMORY_CASES:
        for clients in population, 10 * population:
            with ProcessPoolExecutor(1, context) as process:
                yield process.submit(run_sampled, case, clients, 20 * population).result()


@click.command(help=__doc__)
@click.argument("sections", nargs=-1, type=click.Choice(["time", "memory"]))
@click.option("--rounds", type=click.IntRange(1), default=3, help="Timed rounds per case.")
@click.option("--population", type=click.IntRange(100), default=1000, help="Smaller population.")
def main(sections: tuple[str, ...], rounds: int, population: int) -> None:
    """Print one table per section."""
    tables = {"time": measure_time(rounds), "memory": measure_memory(population)}
    for section in sections or tables:
        table = pd.DataFrame(tables[section])
        click.echo("\n" + table.to_string(index=False, float_format="{:.3g}".format))


if __name__ == "__main__":
    main()
