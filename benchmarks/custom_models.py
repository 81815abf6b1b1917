"""Time the gradients of custom models with torch.func.vmap and with a loop over clients.

Command: python benchmarks/custom_models.py

Both variants process the same batches. They are interleaved, and the median time is reported.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Callable

import click
import torch
from rich.console import Console
from rich.table import Table
from torch import nn

import fedscale as fs
from fedscale.engine.problems import load_problem


def cnn(num_classes: int) -> nn.Module:
    """Return a CNN with 8 and 16 channels."""
    return nn.Sequential(
        *(nn.Conv2d(1, 8, 3, padding=1), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Conv2d(8, 16, 3, padding=1), nn.MaxPool2d(2), nn.ReLU()),
        *(nn.Flatten(), nn.Linear(784, num_classes)),
    )


def mlp(num_classes: int) -> nn.Module:
    """Return a two-layer MLP."""
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 32), nn.ReLU(), nn.Linear(32, num_classes))


def batch_norm_cnn(num_classes: int) -> nn.Module:
    """Return a small CNN with batch normalization and dropout."""
    return nn.Sequential(
        *(nn.Conv2d(1, 8, 3, padding=1), nn.BatchNorm2d(8), nn.MaxPool2d(4), nn.ReLU()),
        *(nn.Flatten(), nn.Dropout(0.2), nn.Linear(392, num_classes)),
    )


def seconds(step: Callable[[], object]) -> float:
    """Return how long a step takes."""
    start = time.perf_counter()
    step()
    if torch.cuda.is_available():
        torch.cuda.synchronize()
    return time.perf_counter() - start


@click.command()
@click.option("--clients", default=20, show_default=True)
@click.option("--batch", default=20, show_default=True)
@click.option("--steps", default=30, show_default=True)
@click.option("--threads", default=1, show_default=True)
def main(clients: int, batch: int, steps: int, threads: int) -> None:
    """Print milliseconds per step of all clients, and the ratio."""
    torch.set_num_threads(threads)
    device = "cuda" if torch.cuda.is_available() else "cpu"
    table = Table("model", "loop, ms", "vmap, ms", "ratio", box=None)
    for make in (mlp, cnn, batch_norm_cnn):
        run = fs.preset("fedavg", backbone=make, **{"data.train_size": clients * batch})
        problem = load_problem(run)
        model = run.backbone.learner(run, problem, "float32", device)
        payload = model.initial(range(clients), init="shared")
        inputs = model.inputs(problem.dataset.train.images[0])
        labels = torch.tensor(problem.dataset.train.labels, device=device)
        timings: dict[bool, list[float]] = {True: [], False: []}
        for _ in range(steps + 2):
            for sequential, times in timings.items():
                model.one_by_one = sequential
                times.append(
                    seconds(lambda: model.gradients(payload, inputs, labels, [batch] * clients))  # noqa: B023
                )
        slow, fast = (1000 * statistics.median(times[2:]) for times in timings.values())
        table.add_row(make.__name__, f"{slow:.1f}", f"{fast:.1f}", f"{slow / fast:.2f}")
    console = Console()
    console.print(f"{clients} clients, batches of {batch}, {device}, {threads} thread(s)")
    console.print(table)


if __name__ == "__main__":
    main()
