"""Show why the small CNN oscillates and trails the MLP when each device has one label.

Command: python benchmarks/ssdfl_cnn.py [--seeds N] [--rounds N]

The results are summarized in docs/results/ssdfl.md. For each model, the script prints the
squared norm of the initial features that enter the output layer, and the share of it that is common
to all images. It then prints the final accuracy, and how often a cycle reverses the previous change
in accuracy. Two further rows freeze the CNN's convolutions, and also subtract their mean output.
"""

from __future__ import annotations

from typing import Any

import click
import numpy as np
import torch
from torch import Tensor, nn

import fedscale as fs
from fedscale.data import offline

SETTINGS = {"data.labels_per_client": 1, "graph.probability": 0.1, "regime.tau_a": 1}
SETTINGS |= {"eval_every": 1, "local.steps": 10, "data.test_size": 300, "cpus_per_worker": 1}
FIRST_SEED = 3


def images() -> Tensor:
    """Return 20 normalized training images of each class."""
    return torch.tensor(offline.fashion(True)[0][::30, ..., 0])[:, None] / 127.5 - 1


def convolutions() -> nn.Module:
    """Return the layers of the built-in CNN before its output layer."""
    first = nn.Conv2d(1, 8, 3, padding=1), nn.MaxPool2d(2), nn.ReLU()
    second = nn.Conv2d(8, 16, 3, padding=1), nn.MaxPool2d(2), nn.ReLU()
    return nn.Sequential(*first, *second, nn.Flatten())


def hidden_layer() -> nn.Module:
    """Return the layers of the built-in MLP before its output layer."""
    return nn.Sequential(nn.Flatten(), nn.Linear(784, 100), nn.ReLU())


class CNN(nn.Module):
    """The built-in CNN, which can subtract the mean of its initial features."""

    def __init__(self, centred: bool = False) -> None:
        super().__init__()
        self.body, self.head = convolutions(), nn.Linear(784, 10)
        self.register_buffer("mean", self.body(images()).detach().mean(0) * centred)

    def forward(self, x: Tensor) -> Tensor:
        """Return the logits."""
        return self.head(self.body(x) - self.mean)


FROZEN = {"backbone": CNN, "backbone.train": "head"}
CASES: dict[str, dict[str, Any]] = {
    f"{model}, lr {lr}": {"backbone.name": model, "local.lr": lr}
    for model, rates in (("cnn", (0.002, 0.006, 0.02)), ("mlp", (0.02, 0.06)))
    for lr in rates
} | {"frozen cnn": FROZEN, "frozen, centred cnn": FROZEN | {"backbone.centred": True}}


@click.command(help=__doc__)
@click.option("--seeds", default=5, show_default=True, help="Runs per row.")
@click.option("--rounds", type=click.IntRange(8), default=20, show_default=True, help="Cycles.")
def main(seeds: int, rounds: int) -> None:
    """Print one line per model and one per case."""
    torch.manual_seed(0)
    for name, layers in (("cnn", convolutions), ("mlp", hidden_layer)):
        features = torch.stack([layers()(images()).detach() for _ in range(100)])
        norm, common = (x.square().sum(-1).mean() for x in (features, features.mean(1)))
        print(f"{name}: squared feature norm {norm:.0f}, {common / norm:.0%} common to all images")
    for name, case in CASES.items():
        keys = SETTINGS | case | {"rounds": rounds}
        runs = (fs.run(fs.preset("sdfl", seed=FIRST_SEED + s, **keys)) for s in range(seeds))
        curves = np.array([run.rounds["accuracy_mean"].dropna() for run in runs])
        changes = np.diff(curves[:, 5:])  # Accuracy rises steadily in the first cycles.
        reversals = np.mean(changes[:, 1:] * changes[:, :-1] < 0)
        print(f"{name}: accuracy {curves[:, -1].mean():.1%}, {reversals:.0%} reversals", flush=True)


if __name__ == "__main__":
    main()
