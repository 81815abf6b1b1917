"""Time whole FedAvg runs beside PyTorch loops, pfl-research, Flower and another checkout.

Command: python benchmarks/whole_run.py [CASE...] [--systems NAMES] [--against CHECKOUT] [--scale N]

A few clients train per round, for one epoch, and the final model is tested. fedscale's time is all
of `fs.run` on an .npz file that it has seen before: loading and splitting the data, building and
checking the model, training and evaluation. The baselines get the same split, already normalized,
and a finished model. Imports are not timed.

Every system has its own process with one thread, and they take turns after each round. A cell has
a system's CPU time over that of the plain float32 loop, and its peak memory. The case `own-loop` is
`loop` of own_methods.py. Flower and pfl-research are installed as in peers.py.
"""

from __future__ import annotations

import json
import logging
import statistics
import sys
import tempfile
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any
from unittest.mock import patch

import click
import numpy as np
import peers
import torch
from rich.console import Console
from rich.table import Table

import fedscale as fs
from fedscale.config import RunConfig
from fedscale.engine import orchestrator
from fedscale.engine.problems import load_problem, partition_data
from fedscale.engine.rounds.execution import PendingStep, StepExecutor
from fedscale.models.fast.processor import cpu_has_bfloat16

sys.path.append(str(peers.SCRIPTS))
import whole
import whole_models
from lockstep import finish, interleave, peak_gb

Measurements = dict[str, dict[str, float]]
"""The seconds and the peak memory of each system."""


@dataclass(frozen=True)
class Workload:
    """A model of `whole_models`, and the size of its run. A size of 0 means the whole split."""

    model: str
    rounds: int
    dataset: str = "fmnist"
    clients: int = 100
    cohort: int = 10
    batch_size: int = 10
    lr: float = 0.05
    train_size: int = 0
    test_size: int = 0
    settings: dict[str, Any] = field(default_factory=dict)


def on_cifar10(
    model: str, rounds: int, cohort: int, test_size: int, batch_size: int = 32
) -> Workload:
    """Return a workload in which each of ten clients has four mini-batches."""
    return Workload(
        model, rounds, "cifar10", 10, cohort, batch_size, 0.01, 40 * batch_size, test_size
    )


DIRICHLET = {"data.partition": "dirichlet", "data.alpha": 0.3}
WORKLOADS = {
    "linear": Workload("linear", 20, settings=DIRICHLET),
    "2nn": Workload("two_nn", 10),
    "2nn-dirichlet": Workload("two_nn", 10, settings=DIRICHLET),
    "cnn": Workload("cnn", 1),
    "cnn50": Workload("cnn", 4, cohort=6, batch_size=50, test_size=2000),
    "resnet18": Workload("resnet18", 1, train_size=20_000, test_size=2000),
    "resnet18-gn": on_cifar10("resnet18_group_norm", 2, cohort=2, test_size=100),
    "vit": on_cifar10("vit", 4, cohort=3, test_size=300),
    "long-vit": on_cifar10("long_vit", 1, cohort=2, test_size=32, batch_size=8),
    "mixer": on_cifar10("mixer", 4, cohort=4, test_size=300),
    "efficientnet": on_cifar10("efficientnet", 3, cohort=3, test_size=300),
    "alexnet": on_cifar10("alexnet", 3, cohort=2, test_size=300),
    "gru": on_cifar10("RowGRU", 4, cohort=6, test_size=300),
}
HELD_BACK = "mixer", "efficientnet", "alexnet", "gru"
OWN_LOOP = "own-loop"
DEFAULT_CASES = "2nn", "cnn50", "vit", "resnet18-gn", *HELD_BACK, "long-vit", OWN_LOOP
PRECISIONS = {"fedscale": "float32", "fedscale-bf16": "bfloat16", "checkout": "float32"}
SYSTEMS = "fedscale", "fedscale-bf16", *whole.TUNED_LOOPS, "pfl", "flower"


def configuration(workload: Workload, data: str, scale: int = 1) -> RunConfig:
    """Return fedscale's configuration of a workload."""
    settings = {
        "backbone": getattr(whole_models, workload.model),
        "data.name": data,
        "data.clients": workload.clients,
        "data.partition": "iid",
        "regime.clients_per_round": workload.cohort,
        "local.batch_size": workload.batch_size,
        "local.lr": workload.lr,
        "rounds": scale * workload.rounds,
        "eval_every": scale * workload.rounds,
        "cpus_per_worker": 1,
        "gpus_per_worker": "0",
        "data.train_size": 0,
        "data.test_size": 0,
    }
    return fs.preset("fedavg", **settings | workload.settings)


def run_fedscale(name: str, data: str, scale: str, precision: str) -> None:
    """Measure a run, after a tiny run and a model that do the imports."""
    workload = WORKLOADS[name]
    config = configuration(workload, data, int(scale)).replace({"precision": precision})
    tiny = {"data.train_size": 200, "data.test_size": 10, "data.partition": "iid", "rounds": 1}
    fs.run(config.replace(tiny | {"backbone": "linear"}))
    torch.optim.SGD(getattr(whole_models, workload.model)().parameters())
    clock, collect = whole.Clock(), StepExecutor.collect

    def collect_and_wait(executor: StepExecutor, pending: PendingStep) -> dict[str, Any]:
        row = collect(executor, pending)
        clock.end_round()
        return row

    # The public callback would require an evaluation in every round, which the baselines lack.
    with (
        patch.object(StepExecutor, "collect", collect_and_wait),
        patch.object(orchestrator, "WINDOW", 0),
    ):
        fs.run(config)
    clock.stop()
    finish({"seconds": clock.seconds, "peak_gb": peak_gb()})


def save_samples(config: RunConfig, path: Path, split: bool) -> None:
    """Save a run's images and, with `split`, its clients' rows for the baselines."""
    problem = load_problem(config)
    dataset, arrays = problem.dataset, {}
    for suffix, part in (("", dataset.train), ("_test", dataset.test)):
        ((_, images),) = part.groups(np.arange(len(part)))
        arrays[f"x{suffix}"] = images[..., 0] if problem.grey else images
        arrays[f"y{suffix}"] = part.labels
    if split:
        rows = [*partition_data(config, dataset)[0]]
        arrays |= {"rows": np.concatenate(rows), "sizes": [*map(len, rows)]}
    np.savez(path, **arrays)


def measure(name: str, launchers: dict[str, list[Any]], scale: int, folder: str) -> Measurements:
    """Run a case in each system. `launchers` has the commands that start their interpreters."""
    commands = {}
    if name == OWN_LOOP:
        script = Path(__file__).with_name("own_methods.py")
        for system in [
            system for system in launchers if system in ("loop", "fedscale", "checkout")
        ]:
            commands[system] = [script, "--child", system, "loop", 1, 20 * scale]
    else:
        workload = WORKLOADS[name]
        data, samples = Path(folder, f"{name}.npz"), Path(folder, "samples.npz")
        sizes = {"data.train_size": workload.train_size, "data.test_size": workload.test_size}
        save_samples(configuration(workload, workload.dataset).replace(sizes), data, split=False)
        config = configuration(workload, str(data), scale)
        save_samples(config, samples, split=True)
        shared = "model", "clients", "cohort", "batch_size", "lr"
        case = {key: getattr(workload, key) for key in shared}
        case |= {"rounds": config.rounds, "data": str(samples), "seed": config.seed}
        for system in launchers:
            commands[system] = [peers.SCRIPTS / "whole.py", system, json.dumps(case)]
            if system in PRECISIONS:
                commands[system] = [__file__, "--child", name, data, scale, PRECISIONS[system]]
    complete = [[*map(str, launchers[system] + command)] for system, command in commands.items()]
    return dict(zip(commands, interleave(complete, peers.process_variables(folder)), strict=True))


def show(results: dict[str, Measurements], systems: list[str]) -> None:
    """Print a row per case, and the geometric mean of the held-back models."""

    def ratio(name: str, system: str) -> float:
        return results[name][system]["seconds"] / results[name]["loop"]["seconds"]

    def cell(name: str, system: str) -> str:
        if system not in results[name]:
            return ""
        return f"{ratio(name, system):.2f}, {results[name][system]['peak_gb']:.2f} GB"

    table = Table("", "loop", *systems, box=None)
    for name, measured in results.items():
        loop = f"{measured['loop']['seconds']:.1f} s, {measured['loop']['peak_gb']:.2f} GB"
        table.add_row(name, loop, *(cell(name, system) for system in systems))
    if results.keys() >= {*HELD_BACK}:
        means = [
            statistics.geometric_mean(ratio(n, system) for n in HELD_BACK) for system in systems
        ]
        table.add_row("held back", "", *(f"{mean:.2f}" for mean in means))
    Console(width=160).print(table)
    native = "native" if cpu_has_bfloat16() else "emulated"
    print(f"{torch.backends.cpu.get_cpu_capability()}, {native} bfloat16")


@click.command(help=__doc__)
@click.argument("cases", nargs=-1, type=click.Choice([*WORKLOADS, OWN_LOOP]))
@click.option(
    "--systems",
    "names",
    default="fedscale,fedscale-bf16,channels-last",
    show_default=True,
    help=f"The systems beside the loop, out of {','.join(SYSTEMS)}.",
)
@click.option("--against", type=click.Path(exists=True, path_type=Path), help="Another checkout.")
@click.option("--scale", type=click.IntRange(1), default=1, help="Multiplies the rounds.")
@click.option("--envs", type=click.Path(path_type=Path), default=peers.ROOT / "build" / "peers")
def main(cases: tuple[str, ...], names: str, against: Path | None, scale: int, envs: Path) -> None:
    """Measure the chosen cases."""
    logging.disable(logging.WARNING)  # The notes on the data would break up the progress line.
    systems = names.split(",")
    if unknown := {*systems} - {*SYSTEMS}:
        raise click.BadParameter(f"{', '.join(unknown)}: choose from {', '.join(SYSTEMS)}")
    launchers: dict[str, list[Any]] = {system: [sys.executable] for system in ("loop", *systems)}
    for system in {"pfl", "flower"} & {*systems}:
        launchers[system] = [peers.environment(envs.resolve(), peers.SYSTEMS[system].requirement)]
    if against:
        systems.append("checkout")
        launchers["checkout"] = ["env", f"PYTHONPATH={against.resolve()}", sys.executable]
    results = {}
    with tempfile.TemporaryDirectory() as folder:
        for name in cases or DEFAULT_CASES:
            print(name, end=" ", file=sys.stderr, flush=True)
            results[name] = measure(name, launchers, scale, folder)
    show(results, systems)


if __name__ == "__main__":
    run_fedscale(*sys.argv[2:]) if sys.argv[1:2] == ["--child"] else main()
