"""Time rounds of FedAvg on a GPU beside a plain PyTorch loop.

Command: python benchmarks/gpu_rounds.py [CASE...] [--precision NAME] [--rounds N]

The clients have random images of 32 × 32 pixels. The loop keeps its normalized images on the GPU,
and does not wait for it within a round. Both systems have the same precision and the same clients,
and take turns after each round. Only the loop may use cuDNN's nondeterministic algorithms.

The table has the median times per round and their ratio. A second ratio is that of the total times
from round 2 on, which include most captures of CUDA graphs.
Without a GPU, the sizes are tiny and the times are meaningless.
"""

from __future__ import annotations

import logging
import statistics
import sys
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from typing import Any
from unittest.mock import patch

import click
import numpy as np
import peers
import torch
import torch.nn.functional as F
from rich.console import Console
from rich.table import Table
from torch import nn
from torchvision import models

import fedscale as fs
from fedscale.config import RunConfig
from fedscale.engine import orchestrator
from fedscale.engine.problems import load_problem, partition_data
from fedscale.engine.rounds.execution import PendingStep, StepExecutor
from fedscale.models.tf32 import tf32_scope

sys.path.append(str(peers.SCRIPTS))
import whole_models

DEVICE = "cuda" if torch.cuda.is_available() else "cpu"
LEARNING_RATE = 0.01
CLASSES = 10


def mlp() -> nn.Module:
    """Return the 2NN of McMahan et al. 2017 for colour images."""
    hidden = nn.Linear(3072, 200), nn.ReLU(), nn.Linear(200, 200), nn.ReLU()
    return nn.Sequential(nn.Flatten(), *hidden, nn.Linear(200, CLASSES))


def lenet() -> nn.Module:
    """Return LeNet-5 with ReLU and max pooling."""
    first = nn.Conv2d(3, 6, 5), nn.ReLU(), nn.MaxPool2d(2)
    second = nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)
    hidden = nn.Linear(400, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU()
    return nn.Sequential(*first, *second, nn.Flatten(), *hidden, nn.Linear(84, CLASSES))


def cnn() -> nn.Module:
    """Return the network of pfl-research's benchmark on CIFAR-10."""
    convolutions = nn.Conv2d(3, 32, 3), nn.ReLU(), nn.Conv2d(32, 64, 3), nn.ReLU()
    pooling = nn.MaxPool2d(2), nn.Dropout(0.25), nn.Flatten()
    hidden = nn.Linear(12544, 128), nn.ReLU(), nn.Dropout(0.5)
    return nn.Sequential(*convolutions, *pooling, *hidden, nn.Linear(128, CLASSES))


def resnet18() -> nn.Module:
    """Return torchvision's ResNet-18."""
    return models.resnet18(num_classes=CLASSES)


def mobilenet() -> nn.Module:
    """Return torchvision's MobileNetV2."""
    return models.mobilenet_v2(num_classes=CLASSES)


@dataclass(frozen=True)
class Workload:
    """A model, and the size of its rounds. `samples` is the mean size of a client."""

    model: Callable[[], nn.Module]
    clients: int
    cohort: int
    samples: int
    batch_size: int
    partition: str = "iid"


WORKLOADS = {
    "mlp": Workload(mlp, 100, 10, 500, 10),
    "lenet": Workload(lenet, 100, 10, 500, 50),
    "lenet-dirichlet": Workload(lenet, 100, 10, 500, 50, "dirichlet"),
    "cnn": Workload(cnn, 1000, 50, 50, 10),
    "resnet18": Workload(resnet18, 500, 10, 100, 20),
    "resnet18-dirichlet": Workload(resnet18, 100, 10, 200, 20, "dirichlet"),
    "resnet18-gn": Workload(whole_models.resnet18_group_norm, 100, 10, 500, 50),
    "mobilenet": Workload(mobilenet, 100, 10, 256, 32),
    "vit": Workload(whole_models.vit, 100, 10, 480, 32),
    "gru": Workload(whole_models.RowGRU, 100, 10, 200, 10),
}


def configuration(workload: Workload, precision: str, rounds: int) -> RunConfig:
    """Return fedscale's configuration of a workload, with its random images."""
    rng = np.random.default_rng(0)
    num_samples = workload.clients * workload.samples
    images = rng.integers(256, size=(num_samples + CLASSES, 32, 32, 3), dtype=np.uint8)
    labels = np.arange(len(images)) % CLASSES
    settings = {
        "data": ((images[CLASSES:], labels[CLASSES:]), (images[:CLASSES], labels[:CLASSES])),
        "backbone": workload.model,
        "data.clients": workload.clients,
        "data.partition": workload.partition,
        "regime.clients_per_round": workload.cohort,
        "local.batch_size": workload.batch_size,
        "local.epochs": 1,
        "local.lr": LEARNING_RATE,
        "precision": precision,
        "rounds": rounds,
        "eval_every": rounds,
    }
    return fs.preset("fedavg", **settings)


class PlainLoop:
    """FedAvg with one module, which the clients of a round train in turn."""

    def __init__(self, workload: Workload, config: RunConfig) -> None:
        dataset = load_problem(config).dataset
        ((_, images),) = dataset.train.groups(np.arange(len(dataset.train)))
        pixels = torch.tensor(images, device=DEVICE).permute(0, 3, 1, 2)
        self.inputs = (pixels / 127.5 - 1).contiguous()
        self.labels = torch.tensor(dataset.train.labels, device=DEVICE).long()
        partition, _ = partition_data(config, dataset)
        self.rows = [torch.tensor(rows, device=DEVICE) for rows in partition]
        self.batch_size = workload.batch_size
        self.precision = config.precision
        self.model = workload.model().to(DEVICE)
        self.optimizer = torch.optim.SGD(self.model.parameters(), LEARNING_RATE)
        self.weights = {name: value.clone() for name, value in self.model.state_dict().items()}

    def run_round(self, clients: np.ndarray) -> None:
        """Train the clients, and average their models."""
        num_samples = sum(len(self.rows[client]) for client in clients)
        mean = {name: torch.zeros_like(value).float() for name, value in self.weights.items()}
        torch.backends.cudnn.deterministic = False
        with tf32_scope(self.precision == "tf32"):
            for client in clients:
                rows = self.rows[client]
                self.model.load_state_dict(self.weights)
                self.train(rows[torch.randperm(len(rows), device=DEVICE)])
                for name, value in self.model.state_dict().items():
                    mean[name].add_(value, alpha=len(rows) / num_samples)
        torch.backends.cudnn.deterministic = True  # fedscale has set this for its run.
        self.weights = mean

    @torch.enable_grad()
    def train(self, rows: torch.Tensor) -> None:
        """Take one epoch of steps, without a last batch that is too small for BatchNorm."""
        for batch in rows.split(self.batch_size):
            if len(batch) == 1:
                continue
            self.optimizer.zero_grad()
            with torch.autocast(DEVICE, torch.bfloat16, enabled=self.precision == "bfloat16"):
                loss = F.cross_entropy(self.model(self.inputs[batch]), self.labels[batch])
            loss.backward()
            self.optimizer.step()


def synchronized_time() -> float:
    """Wait for the GPU, and read the clock."""
    if DEVICE == "cuda":
        torch.cuda.synchronize()
    return time.perf_counter()


def measure(workload: Workload, precision: str, rounds: int) -> tuple[list[float], list[float]]:
    """Return the seconds of fedscale's rounds and of the loop's, without the first of each."""
    config = configuration(workload, precision, rounds + 1)
    loop = PlainLoop(workload, config)
    ours: list[float] = []
    theirs: list[float] = []
    collect = StepExecutor.collect
    started = synchronized_time()

    def collect_and_take_turns(executor: StepExecutor, pending: PendingStep) -> dict[str, Any]:
        nonlocal started
        row = collect(executor, pending)
        collected = synchronized_time()
        ours.append(collected - started)
        loop.run_round(pending.step.cohort.ids)
        started = synchronized_time()
        theirs.append(started - collected)
        return row

    with (
        patch.object(StepExecutor, "collect", collect_and_take_turns),
        patch.object(orchestrator, "WINDOW", 0),
    ):
        fs.run(config)
    # The last round also evaluates the model.
    return ours[1:-1], theirs[1:-1]


@click.command(help=__doc__)
@click.argument("cases", nargs=-1, type=click.Choice([*WORKLOADS]))
@click.option("--precision", type=click.Choice(["float32", "tf32", "bfloat16"]), default="float32")
@click.option("--rounds", type=click.IntRange(2), default=12, show_default=True)
def main(cases: tuple[str, ...], precision: str, rounds: int) -> None:
    """Measure the chosen cases."""
    logging.disable(logging.WARNING)
    table = Table("", "fedscale, ms", "loop, ms", "ratio", "with captures", box=None)
    for name in cases or WORKLOADS:
        workload = WORKLOADS[name]
        if DEVICE == "cpu":
            workload = replace(workload, clients=2, cohort=2, samples=20)
        ours, theirs = measure(workload, precision, rounds)
        our_median, their_median = statistics.median(ours), statistics.median(theirs)
        times = f"{1e3 * our_median:.1f}", f"{1e3 * their_median:.1f}"
        ratios = f"{our_median / their_median:.2f}", f"{sum(ours) / sum(theirs):.2f}"
        print(name, *times, *ratios, file=sys.stderr, flush=True)
        table.add_row(name, *times, *ratios)
    Console(width=160).print(table)
    card = torch.cuda.get_device_name() if DEVICE == "cuda" else "no GPU"
    print(f"{card}, PyTorch {torch.__version__}, {precision}")


if __name__ == "__main__":
    main()
