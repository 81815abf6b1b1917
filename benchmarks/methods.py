"""Measure the accuracy and CPU time of 18 methods on a workload that other libraries can load.

Command: python benchmarks/methods.py [METHOD ...] [--export FOLDER]

10 clients hold 80 to 480 Fashion-MNIST images each, with Dirichlet(0.3) class proportions, and are
scored on a held-out quarter of them. Every client trains a 784-100-10 network in each of 10 rounds,
for one epoch of SGD at a rate of 0.01 with batches of 10. All batches are full, so it does not
matter whether a library drops a smaller last one. Times are CPU seconds of whole runs on one
thread, after imports.

`--export` writes each seed's samples and initial weights to FOLDER/SEED.npz instead of training.
"""

from __future__ import annotations

import statistics
import time
from pathlib import Path
from typing import Any

import click
import numpy as np
import torch
from torch import nn

import fedscale as fs
from fedscale.data import catalogue
from fedscale.engine.problems import load_problem, partition_data

CLIENTS, SEEDS = 10, (0, 1, 2)
COMMON: dict[str, Any] = {
    **{"data.partition": "natural", "data.local_test": 0.25, "regime.participation": 1},
    **{"local.lr": 0.01, "local.batch_size": 10, "local.epochs": 1},
    **{"rounds": 10, "eval_every": 10, "cpus_per_worker": 1},
}
METHODS: dict[str, dict[str, Any]] = {
    "fedavg": {},
    "local_only": {},
    "fedprox": {"local.mu": 0.1},
    "moon": {},
    "fedntd": {},
    "fedlc": {},
    "ditto": {},
    "fedper": {},
    "lg_fedavg": {},
    "fedrep": {"algorithm.head_epochs": 1},
    "fedrod": {},
    "fedbabu": {},
    "per_fedavg": {},
    "pfedme": {},
    "apfl": {},
    "fedala": {},
    "fedproto": {},
    "fml": {},
}
"""The settings in which each method differs from its defaults."""


def workload(seed: int) -> tuple[Any, nn.Module]:
    """Return a seed's data, as `fs.preset` takes it, and its initial model."""
    rng, train = np.random.default_rng(seed), catalogue.load("fmnist").train
    pools = [rng.permutation(np.flatnonzero(train.labels == k)).tolist() for k in range(10)]
    sizes = 80 * rng.integers(1, 7, CLIENTS)
    classes = [rng.choice(10, size, p=rng.dirichlet(np.full(10, 0.3))) for size in sizes]
    rows = [pools[k].pop() for k in np.concatenate(classes)]
    unused = [pool.pop() for pool in pools]  # A run needs a global test set, which is not reported.
    x, y = train.images[0][..., 0], train.labels
    torch.manual_seed(seed)
    model = nn.Sequential(nn.Flatten(), nn.Linear(784, 100), nn.ReLU(), nn.Linear(100, 10))
    return ((x[rows], y[rows], np.arange(CLIENTS).repeat(sizes)), (x[unused], y[unused])), model


def configure(method: str, seed: int, data: Any, model: nn.Module) -> fs.RunConfig:
    """Return the configuration of one run."""
    return fs.preset(method, seed=seed, data=data, backbone=model, **COMMON, **METHODS[method])


def export(path: Path, seed: int, data: Any, model: nn.Module) -> None:
    """Write the normalized samples `x` and `y`, their `client`, `held_out`, and the weights."""
    config, (x, y, client) = configure("fedavg", seed, data, model), data[0]
    held_out = np.ones(len(y), bool)
    held_out[partition_data(config, load_problem(config).dataset)[0].indices] = False
    arrays = {key: value.numpy() for key, value in model.state_dict().items()}
    arrays |= {"x": x[:, None].astype(np.float32) / 127.5 - 1, "y": y}
    np.savez(path, **arrays, client=client, held_out=held_out)


@click.command()
@click.argument("methods", nargs=-1, type=click.Choice([*METHODS]))
@click.option("--export", "folder", type=Path, help="Write the workloads to this folder.")
def main(methods: tuple[str, ...], folder: Path | None) -> None:
    """Print each method's accuracies and mean CPU time over three seeds."""
    workloads = {seed: workload(seed) for seed in SEEDS}
    if folder:
        folder.mkdir(parents=True, exist_ok=True)
        for seed, each in workloads.items():
            export(folder / f"{seed}.npz", seed, *each)
        return
    for method in "fedavg", "fedper":  # Imports
        fs.run(configure(method, 0, *workloads[0]).replace({"rounds": 1}))
    for method in methods or METHODS:
        scores, times = [], []
        for seed, each in workloads.items():
            started = time.process_time()
            scores.append(100 * fs.run(configure(method, seed, *each)).summary["accuracy_mean"])
            times.append(time.process_time() - started)
        print(
            f"{method}: {statistics.mean(scores):.1f} % ({', '.join(f'{s:.2f}' for s in scores)}), "
            f"{statistics.mean(times):.2f} s",
            flush=True,
        )


if __name__ == "__main__":
    main()
