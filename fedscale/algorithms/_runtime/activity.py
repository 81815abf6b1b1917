"""Record what one call of an `Algorithm`'s hook does besides returning a value.

A hook is a method that fedscale calls, such as `client_update`. The `client` or `server` that a
call receives records its losses, samples and optimizer steps in an `Activity`, which the engine
reads afterwards for the results, the simulated time and the warnings. `train` is `client.train`.

Reading a number from a GPU waits for all queued work. Losses and logged values therefore remain
tensors until `fetch_numbers` reads them all at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms._runtime.backward import BackwardMeter
from fedscale.algorithms._runtime.effort import Effort


@dataclass
class Activity:
    """What a hook has done besides returning a value.

    Attributes:
        logs: the logged values by column.
        losses: the mean loss of each call of `train`.
        has_pending_numbers: whether `logs` or `losses` still hold GPU tensors.
        samples: the number of samples that were drawn from loaders.
        batches: the number of batches that were drawn while autograd was enabled.
        steps, train_steps: the number of optimizer steps, and of those in `train`.
        has_new_moments: whether an optimizer of the user's has started from an empty state.
        sent, received: the bytes that the hook has declared with `count_bytes`.
        optimizers: the optimizers that were created, by the key of their stored state.
        operations: a counter with the FLOPs so far in `total`; None unless time is simulated.
        meter: measures the backward passes, and has the call's `effort`.
        is_watched: whether the more expensive checks apply to this call.
        left_out: the parameters that a loss used but `train` did not update, each with its
            `Tensor._version`, which reveals a later update in place.
        new_models: the initial state dicts of the models that `eval_model` has created.
    """

    logs: dict[str, list[Any]] = field(default_factory=dict)
    losses: list[Any] = field(default_factory=list)
    has_pending_numbers: bool = False
    samples: int = 0
    batches: int = 0
    steps: int = 0
    train_steps: int = 0
    has_new_moments: bool = False
    sent: float = 0
    received: float = 0
    optimizers: dict[Any, torch.optim.Optimizer] = field(default_factory=dict)
    operations: Any = None
    meter: BackwardMeter = field(default_factory=lambda: BackwardMeter(Effort()))
    is_watched: bool = False
    left_out: list[tuple[Tensor, int]] = field(default_factory=list)
    new_models: list[dict[str, Tensor]] = field(default_factory=list)

    def number(self, value: Any) -> Any:
        """Return a tensor's or an array's only value for `logs` or `losses`, without waiting."""
        if not getattr(value, "is_cuda", False):
            return float(value.item())
        self.has_pending_numbers = True
        return value.reshape(()).to(torch.float64, copy=True)

    def count(self, samples: int) -> None:
        """Record that samples were read from a dataset."""
        self.samples += samples
        # The meter assumes this batch size if it cannot observe which samples enter the model.
        self.meter.unclaimed = samples

    def count_batch(self, samples: int) -> None:
        """Record that a batch was drawn from a loader."""
        self.count(samples)
        self.batches += torch.is_grad_enabled()

    def record_step(self, conditions: Iterable[str], optimizer: torch.optim.Optimizer) -> None:
        """Record which of the `conditions` a step of the run's optimizer has applied."""
        # A condition is an enabled setting that every method should honour, and is given by its
        # key, such as "optimizer.weight_decay". Keys of other components are skipped here.
        for key in conditions:
            component, _, option = key.partition(".")
            # Parameter groups can turn an option off, as with {"weight_decay": 0}.
            values = (group.get(option, True) for group in optimizer.param_groups)
            if component == "optimizer" and any(values):
                self.effort.applied.add(key)

    @property
    def effort(self) -> Effort:
        """The call's counts of backpropagated samples and trained weights, and its conditions."""
        return self.meter.effort

    @property
    def gradient_steps(self) -> int:
        """The optimizer steps or, for manual updates, the batches from which gradients came."""
        # A count of 0 means that nothing was observed, so the other count is used alone.
        backward_passes = self.meter.passes
        if self.steps:  # Several optimizers that share one backward pass take one step together.
            return min(self.steps, backward_passes or self.steps)
        return min(backward_passes, self.batches or backward_passes)

    @contextmanager
    def uncounted(self) -> Iterator[None]:
        """Leave the operations in the `with` block out of the simulated time."""
        total_before = self.operations.total if self.operations else None
        yield
        if self.operations:
            self.operations.total = total_before

    def logged(self) -> dict[str, float]:
        """Return the mean of the values that were logged under each name."""
        fetch_numbers([self])
        return {name: float(np.mean(values)) for name, values in self.logs.items()}

    def loss_and_logs(self) -> tuple[float | None, dict[str, float]]:
        """Return a client's training loss, if it has one, and the means of its other logs."""
        logs = self.logged()
        # A value logged as "loss" takes priority over the loss of the last call of `train`.
        losses = [logs.pop("loss")] if "loss" in logs else self.losses
        return losses[-1] if losses else None, logs

    def latest(self) -> dict[str, float]:
        """Return the last value that was logged under each name."""
        return {name: values[-1] for name, values in self.logs.items()}


def fetch_numbers(activities: Iterable[Activity]) -> None:
    """Replace the losses and logged values that are on a GPU by numbers, with a single wait."""
    # Each place is a list and the index at which it holds a tensor.
    places = []
    for activity in (activity for activity in activities if activity.has_pending_numbers):
        activity.has_pending_numbers = False
        for values in activity.losses, *activity.logs.values():
            places += [(values, i) for i, value in enumerate(values) if isinstance(value, Tensor)]
    if places:
        numbers = torch.stack([values[index] for values, index in places]).tolist()
        for (values, index), number in zip(places, numbers, strict=True):
            values[index] = number
