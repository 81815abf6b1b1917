"""The mini-batch loop that trains a group of clients, on every path.

The clients are sorted by decreasing number of steps, so those that are still training always occupy
the first rows of every tensor. The loop divides them into tiles, each of which takes all its steps
before the next one starts. A `Steps` object chooses the size of a tile, and computes one step:

    BatchedSteps   all clients form one tile; the optimizer updates their stacked tensors
    FusedSteps     a tile fits into a CPU's cache; the backward pass applies SGD's update
    PlainSteps     a tile is one client, which has an ordinary module and optimizer
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any

import torch
from torch import Tensor

from fedscale.core.payload import Payload
from fedscale.local.batch_loading import BatchLoader
from fedscale.local.batching import BatchSchedule
from fedscale.local.custom_loss import CustomLoss
from fedscale.local.group_schedules import RoundSchedule
from fedscale.local.optimizers import Optimizer
from fedscale.local.torch_steps import TorchSteps
from fedscale.models.group_loss import GroupLoss
from fedscale.models.learner import Batch, Learner


@dataclass(frozen=True)
class Training:
    """What all clients of a group have in common in one round.

    Attributes:
        learner: runs the model.
        optimizer: the update rule and its settings, not a `torch.optim.Optimizer`.
        rates: the learning rate of each parameter to train, by name.
        correct: modifies each step's gradients, as `correct(grads, params, **correction_args)`.
        loss: replaces the task's loss.
        max_samples_per_pass: limits a forward pass; None lets the learner choose.
        padded_batch_size: the size to which the learner may pad smaller batches.
        private_gradients: computes the clipped and noisy gradients, if the run uses DP-SGD.
        torch_steps: builds each client's optimizer, if the run has one of `torch.optim`.
        schedule: the rates and momenta, if they change within the round. `rates` is their mean.
        num_steps: each client's number of steps, in the order of the sorted group.
    """

    learner: Learner
    optimizer: Optimizer
    rates: Mapping[str, float]
    correct: Callable[..., Mapping[str, Tensor]] | None
    loss: CustomLoss | GroupLoss | None
    max_samples_per_pass: int | None
    padded_batch_size: int
    private_gradients: Callable[[Payload, Batch], tuple[Payload, Tensor]] | None
    torch_steps: TorchSteps | None
    schedule: RoundSchedule | None
    num_steps: Sequence[int]

    def position(self, row: int, number: int) -> int:
        """Return where a client's step `number`, from 1, lies in the round's `schedule`."""
        assert self.schedule is not None
        return self.schedule.position(number - 1, self.num_steps[row])


@dataclass(frozen=True)
class Tile:
    """The tensors of consecutive clients, with one row for each, which steps update in place.

    Attributes:
        rows: the clients' positions in the sorted group.
        state: their parameters, buffers and dropout seeds.
        previous_steps: the number of their optimizer's steps before this round.
    """

    rows: range
    state: Payload
    optimizer_state: Payload
    correction_args: Mapping[str, Payload | Tensor]
    previous_steps: Tensor

    def at(self, start: int, stop: int) -> Tile:
        """Return views of some of these clients, counted from the tile's first one."""
        if stop - start == len(self.rows):
            return self
        rows = slice(start, stop)
        return Tile(
            rows=self.rows[rows],
            state=self.state.at(rows),
            optimizer_state=self.optimizer_state.at(rows),
            correction_args=self.own_correction_args(rows),
            previous_steps=self.previous_steps[rows],
        )

    def own_correction_args(self, rows: slice = slice(None)) -> dict[str, Payload | Tensor]:
        """Return views of `correction_args` in new dicts, whose items a correction may replace."""
        return {name: select_clients(value, rows) for name, value in self.correction_args.items()}


class Steps(ABC):
    """A way to take the optimizer's steps. All ways agree up to rounding."""

    tile_size: int

    def open(self, tile: Tile) -> AbstractContextManager[None]:
        """Return the context in which a tile takes its steps."""
        return nullcontext()

    @abstractmethod
    def step(self, clients: Tile, batch: Batch, number: int) -> Tensor:
        """Take the round's step `number`, from 1, and return the clients' mean losses.

        `clients` are those of the open tile that have not finished.
        """


def take_steps(
    steps: Steps, group: Tile, schedule: BatchSchedule, load: BatchLoader, device: torch.device
) -> Tensor:
    """Train `group` in place on the batches of `schedule`; return each client's summed losses."""
    loss_sums = torch.zeros(len(group.rows), device=device)
    for rows, planned_batches in schedule.tiles(steps.tile_size, device):
        tile = group.at(rows.start, rows.stop)
        with steps.open(tile):
            unfinished = tile
            for number, planned in enumerate(planned_batches, 1):
                count = len(planned.counts)
                unfinished = unfinished.at(0, count)
                inputs, labels = (values.to(device, non_blocking=True) for values in load(planned))
                batch = Batch(inputs, labels, planned.counts)
                losses = steps.step(unfinished, batch, number)
                loss_sums[rows.start : rows.start + count].add_(losses)
    return loss_sums


def select_clients(value: Any, clients: Tensor | slice | int) -> Any:
    """Select the given clients' rows from a tensor, an array or a `Payload`."""
    if isinstance(value, Payload):
        return Payload({name: select_clients(entry, clients) for name, entry in value.items()})
    return value[clients]
