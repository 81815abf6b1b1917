"""The workload that the baseline systems run; it needs only NumPy and PyTorch."""

from __future__ import annotations

import functools

import numpy as np
import torch
import torch.nn.functional as F
from torch import Tensor, nn

State = dict[str, np.ndarray]


class Net(nn.Module):
    """fedscale's CNN for 28 × 28 greyscale images, in channels-last layout for CPU speed."""

    def __init__(self) -> None:
        super().__init__()
        self.conv1 = nn.Conv2d(1, 16, 3, padding=1)
        self.conv2 = nn.Conv2d(16, 32, 3, padding=1)
        self.head = nn.Linear(32 * 7 * 7, 10)
        self.to(memory_format=torch.channels_last)

    def forward(self, x: Tensor) -> Tensor:
        """Return logits (B, 10) of images (B, 1, 28, 28)."""
        for conv in (self.conv1, self.conv2):
            x = conv(x).contiguous(memory_format=torch.channels_last)
            x = F.relu(F.max_pool2d(x, 2))
        return self.head(x.flatten(1))


class Workload:
    """The contents of a file written by `peers.save_workload`.

    Attributes:
        first: The initial weights.
        order: Sample indices in batch order, with shape (rounds, clients, samples).
    """

    def __init__(self, path: str) -> None:
        with np.load(path) as saved:
            self.first = {k[6:]: saved[k] for k in saved.files if k.startswith("first.")}
            self.images, self.labels, self.order = (
                torch.from_numpy(saved[key]) for key in ("images", "labels", "order")
            )
            self.lr, self.batch = float(saved["lr"]), int(saved["batch"])
        self.rounds, self.clients = self.order.shape[:2]
        self.net = Net()

    def data(self, round: int, client: int) -> tuple[Tensor, Tensor]:
        """Return a client's images and labels in batch order; rounds count from 0."""
        rows = self.order[round, client]
        return self.images[rows], self.labels[rows]

    def train(self, state: State, round: int, client: int) -> State:
        """Return the weights after a client's epoch."""
        self.net.load_state_dict({name: torch.from_numpy(v) for name, v in state.items()})
        optimizer = torch.optim.SGD(self.net.parameters(), lr=self.lr)
        images, labels = (part.split(self.batch) for part in self.data(round, client))
        for x, y in zip(images, labels, strict=True):
            optimizer.zero_grad()
            F.cross_entropy(self.net(x), y).backward()
            optimizer.step()
        return arrays(self.net)


def arrays(net: nn.Module) -> State:
    """Return a copy of a model's weights."""
    return {name: value.numpy().copy() for name, value in net.state_dict().items()}


load = functools.cache(Workload)
"""Load a workload once per process. It is defined here so that worker processes can import it."""


def save(path: str, ends: list[float], state: State) -> None:
    """Save the end time of each round and the final model."""
    np.savez(path, ends=ends, **state)
