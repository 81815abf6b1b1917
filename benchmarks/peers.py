"""Time the same FedAvg run in fedscale, Flower, pfl-research and a plain PyTorch loop.

Command: python benchmarks/peers.py [--times N]

100 clients train a CNN with 16 and 32 channels on 600 Fashion-MNIST images each, for one epoch per
round with batch size 20, on two cores. All systems get the same model, initial weights, images and
batch order, so their final accuracies must agree.

The systems are interleaved, each in a new process, and the first round is a warm-up. Ratios compare
the median round times within one repetition. Flower and pfl-research are installed into separate
environments on first use and share this environment's PyTorch. The dataset is downloaded if needed.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import pairwise
from pathlib import Path
from statistics import median

import click
import numpy as np
import torch
from rich.console import Console
from rich.table import Table

import fedscale as fs
from fedscale.config import RunConfig
from fedscale.core.payload import Payload
from fedscale.engine.problems import load_problem, partition_data
from fedscale.local import cohort
from fedscale.local.ondemand import preprocess_rows

ROOT = Path(__file__).resolve().parent.parent
SCRIPTS = Path(__file__).resolve().parent / "systems"
IMAGES = 600
"""Training images per client."""
TOLERANCE = 0.005
"""The allowed difference in accuracy; rounding alone changes a few of the 10,000 predictions."""


@dataclass(frozen=True)
class System:
    """A system's script in `systems/`, its arguments, pip requirement and launcher."""

    script: str
    arguments: tuple[str, ...] = ()
    requirement: str = ""
    launcher: tuple[str, ...] = ()


FLOWER = "flwr[simulation]==1.47.0"
TORCHRUN = ("-m", "torch.distributed.run", "--standalone", "--nproc-per-node=2")
SYSTEMS = {
    "fedscale": System("ours.py"),
    "loop": System("loop.py"),
    "flower": System("flower.py", ("messages",), FLOWER),
    "flower-numpy": System("flower.py", ("numpy",), FLOWER),
    "pfl": System("pfl_research.py", (), "pfl==0.6.0", TORCHRUN),
}


@dataclass(frozen=True)
class Result:
    """The duration of each round after the first, and the final model."""

    seconds: list[float]
    state: dict[str, np.ndarray]


def configuration(clients: int, rounds: int) -> RunConfig:
    """Return the fedscale configuration, with evaluation limited to ten images."""
    return fs.preset(
        "fedavg",
        rounds=rounds,
        eval_every=1,
        precision="float32",
        workers=2,
        overrides={
            "data.name": "fmnist",
            "data.partition": "iid",
            "data.clients": clients,
            "data.train_size": clients * IMAGES,
            "data.test_size": 10,
            "backbone.channels": "16-32",
            "local.lr": 0.05,
            "local.epochs": 1,
            "local.batch_size": 20,
            "regime.participation": 1.0,
        },
    )


def save_workload(run: RunConfig, path: Path) -> None:
    """Save a run's images, initial weights and batch order for `systems/workload.py`."""
    problem = load_problem(run)
    train = problem.dataset.train
    cnn = run.backbone.learner(run, problem, "float32", "cpu")
    order = [
        [
            np.concatenate(
                cohort.batches(
                    rows,
                    batch_size=run.local.batch_size,
                    epochs=1,
                    seed=run.seed,
                    round=round,
                    client=client,
                )
            )
            for client, rows in enumerate(partition_data(run, problem.dataset)[0])
        ]
        for round in range(1, run.rounds + 1)
    ]
    # Other scripts import this module under earlier checkouts, which lack the function.
    from fedscale.models.builtin.convnet import initial_weights

    first = initial_weights(cnn, [0], run.seed, "shared")
    np.savez(
        path,
        run=run.json_text(),
        images=cnn.ready(preprocess_rows(train, np.arange(len(train)), cnn.inputs)).numpy(),
        labels=train.labels,
        order=order,
        lr=run.local.lr,
        batch=run.local.batch_size,
        **{f"first.{k}": v[0].numpy() for k, v in first.items()},
    )


def accuracy(run: RunConfig, state: dict[str, np.ndarray]) -> float:
    """Return a model's accuracy on all test images."""
    run = run.replace({"data.test_size": 0})
    problem = load_problem(run)
    cnn, test = run.backbone.learner(run, problem, "float32", "cpu"), problem.dataset.test
    payload = Payload({name: torch.from_numpy(value)[None] for name, value in state.items()})
    images = preprocess_rows(test, np.arange(len(test)), cnn.inputs)
    return float(cnn.evaluate(payload, images, torch.tensor(test.labels))[0].float().mean())


def environment(envs: Path, requirement: str) -> Path:
    """Return an interpreter with the requirement installed, creating it on first use."""
    if not requirement:
        return Path(sys.executable)
    folder = envs / re.split(r"\W", requirement)[0]
    python, marker = folder / "bin" / "python", folder / "made"
    if not marker.exists() or marker.read_text() != requirement:
        print(f"installing {requirement} into {folder} ...", flush=True)
        subprocess.run([sys.executable, "-m", "venv", "--clear", folder], check=True)
        # pfl-research is pure Python and runs here, but declares no version after 3.12.
        options = ["--ignore-requires-python"] if requirement.startswith("pfl") else []
        subprocess.run([python, "-m", "pip", "install", "-qq", *options, requirement], check=True)
        (site,) = folder.glob("lib/python*/site-packages")
        # This path is searched last, so the peer's dependencies take precedence.
        (site / "torch.pth").write_text(str(Path(torch.__file__).parent.parent))
        marker.write_text(requirement)
    return python


def process_variables(folder: str) -> dict[str, str]:
    """Return the environment variables of all systems; Flower writes its files to `folder`."""
    return {
        **os.environ,
        "FLWR_HOME": folder,
        "OMP_NUM_THREADS": "1",
        "PYTHONPATH": f"{SCRIPTS}{os.pathsep}{ROOT}",
        # Keep freed memory in the process, as fedscale does.
        "GLIBC_TUNABLES": "glibc.malloc.mmap_threshold=1073741824:"
        "glibc.malloc.trim_threshold=4294967296",
        "RAY_USAGE_STATS_ENABLED": "0",
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
    }


def measure(system: System, python: Path, work: Path) -> Result:
    """Run a system in a new process; if it fails, exit with the end of its output."""
    with tempfile.TemporaryDirectory() as folder:
        result = Path(folder, "result.npz")
        script = [*system.launcher, SCRIPTS / system.script, work, result, *system.arguments]
        process = subprocess.run(
            [python, *script], env=process_variables(folder), capture_output=True, text=True
        )
        if process.returncode or not result.exists():
            raise SystemExit(f"{system.script}: {process.stdout[-2000:]}\n{process.stderr[-4000:]}")
        with np.load(result) as saved:
            state = {name: saved[name] for name in saved.files if name != "ends"}
            return Result([b - a for a, b in pairwise(saved["ends"].tolist())], state)


def spread(values: Sequence[float]) -> str:
    """Format the median and range of the values."""
    return f"{median(values):.2f} ({min(values):.2f}–{max(values):.2f})"


def show(by_system: dict[str, list[Result]], scores: dict[str, float]) -> None:
    """Print a row per system."""
    ours, *_ = by_system
    headings = ("s per round", f"ratio to {ours}", "accuracy %", "weights differ by")
    table = Table("", *headings, box=None)
    for name, results in by_system.items():
        times = [median(each.seconds) for each in results]
        ratios = [
            t / median(baseline.seconds) for t, baseline in zip(times, by_system[ours], strict=True)
        ]
        last, baseline = results[0].state, by_system[ours][0].state
        gap = max(float(np.abs(last[key] - baseline[key]).max()) for key in baseline)
        score = f"{100 * scores[name]:.2f}"
        table.add_row(name, spread(times), spread(ratios), score, f"{gap:.0e}")
    Console(width=100).print(table)
    print(f"median (smallest–largest) of {len(results)} repetitions")


@click.command(help=__doc__)
@click.option("--times", type=click.IntRange(1), default=5, show_default=True, help="Repetitions.")
@click.option(
    "--rounds", type=click.IntRange(1), default=5, show_default=True, help="Timed rounds."
)
@click.option("--clients", type=click.IntRange(2, 100), default=100, show_default=True)
@click.option("--systems", default=",".join(SYSTEMS), show_default=True, help="Baseline first.")
@click.option("--envs", type=click.Path(path_type=Path), default=ROOT / "build" / "peers")
def main(times: int, rounds: int, clients: int, systems: str, envs: Path) -> None:
    """Print the table; exit with 1 if accuracies differ."""
    names, run = systems.split(","), configuration(clients, rounds + 1)
    if unknown := {*names} - {*SYSTEMS}:
        raise click.BadParameter(f"{', '.join(unknown)}: allowed: {', '.join(SYSTEMS)}")
    by_system: dict[str, list[Result]] = {name: [] for name in names}
    pythons = {name: environment(envs.resolve(), SYSTEMS[name].requirement) for name in names}
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder, "work.npz")
        save_workload(run, work)
        for turn in range(times):
            first = turn % len(names)
            for name in names[first:] + names[:first]:
                by_system[name].append(measure(SYSTEMS[name], pythons[name], work))
                seconds = median(by_system[name][-1].seconds)
                print(f"repetition {turn + 1}, {name}: {seconds:.2f} s per round", flush=True)
    scores = {name: accuracy(run, results[0].state) for name, results in by_system.items()}
    show(by_system, scores)
    if max(scores.values()) - min(scores.values()) > TOLERANCE:
        sys.exit("the accuracies do not agree: these systems did not do the same work")


if __name__ == "__main__":
    main()
