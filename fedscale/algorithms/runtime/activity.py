"""Record what one call of an `Algorithm`'s hook does besides returning a value.

A hook is a method that fedscale calls, such as `client_update`. The `client` or `server` that a
call receives records its losses, samples and optimizer steps in an `Activity`, which the engine
reads afterwards for the results, the simulated time and the warnings.

Reading a number from a GPU waits for all queued work. Losses and logged values therefore remain
tensors until `fetch_numbers` reads them all at once.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

import numpy as np
import torch
from torch import Tensor

from fedscale.algorithms.runtime.backward import BackwardMeter
from fedscale.algorithms.runtime.effort import Effort


@dataclass
class Activity:
    """What a hook has done besides returning a value."""

    logs: dict[str, list[Any]] = field(default_factory=dict)
    """The values that the hook has logged, by the name of their result column."""
    losses: list[Any] = field(default_factory=list)
    """The mean loss of each call of `client.train`."""
    has_pending_numbers: bool = False
    """Whether `logs` or `losses` still hold GPU tensors."""
    samples: int = 0
    """The number of samples that were drawn from loaders."""
    batches: int = 0
    """The number of batches that were drawn while autograd was enabled."""
    steps: int = 0
    """The number of optimizer steps."""
    train_steps: int = 0
    """The number of optimizer steps that `client.train` has taken."""
    used_loss_hook: bool = False
    """Whether training has used the algorithm's `client_loss`, if it has one."""
    has_new_optimizer_state: bool = False
    """Whether an optimizer that the hook created itself has built up a state, such as momentum,
    from nothing. The engine uses this to warn about momentum that is lost between calls."""
    has_opacus_step: bool = False
    """Whether an Opacus optimizer has taken a step."""
    has_bypassed_opacus: bool = False
    """Whether another optimizer has updated the parameters of an Opacus optimizer."""
    sent_bytes: float = 0
    """The bytes that the hook has declared as sent, by calling `count_bytes`."""
    received_bytes: float = 0
    """The bytes that the hook has declared as received, by calling `count_bytes`."""
    positions: dict[tuple[int, ...], Iterator[int]] = field(default_factory=dict)
    """The next positions in the round's schedule, by the `id`s of the trained tensors."""
    optimizers: dict[Any, torch.optim.Optimizer] = field(default_factory=dict)
    """The optimizers that were created from the run's settings, by the key of their saved state."""
    flop_counter: Any = None
    """A counter whose `total` is the number of FLOPs so far, or None if time is not simulated."""
    meter: BackwardMeter = field(default_factory=lambda: BackwardMeter(Effort()))
    """Counts the call's backward passes, and records their samples and weights in an `Effort`."""
    checks_mistakes: bool = False
    """Whether the engine runs its more expensive checks for mistakes on this call. The next two
    fields are filled only for those checks."""
    outside_parameters: list[tuple[Tensor, int]] = field(default_factory=list)
    """The parameters that a loss used but `client.train` did not update. Each comes with its
    `Tensor._version`, which changes if the hook later updates the parameter in place."""
    new_models: list[dict[str, Tensor]] = field(default_factory=list)
    """The initial state dicts of the models that the hook `eval_model` has created."""

    def as_number(self, value: Any) -> Any:
        """Convert a tensor or an array with one element to an item for `logs` or `losses`.

        The item is a float, unless reading the value would wait for a GPU. It is then a 0-d tensor,
        which is a copy because the hook may later change `value` in place.
        """
        if getattr(value, "is_cuda", False):
            self.has_pending_numbers = True
            return value.reshape(()).to(torch.float64, copy=True)
        return float(value.item())

    def count_samples(self, samples: int) -> None:
        """Record that samples were read from a dataset."""
        self.samples += samples
        self.meter.has_read_data = True

    def count_batch(self, samples: int) -> None:
        """Record that a batch was drawn from a loader."""
        self.count_samples(samples)
        self.batches += torch.is_grad_enabled()

    @property
    def effort(self) -> Effort:
        """The call's counts of trained samples and weights, and the conditions that it applied."""
        return self.meter.effort

    @property
    def gradient_steps(self) -> int:
        """The number of times that the hook has updated its weights with new gradients."""
        backward_passes = self.meter.passes
        if self.steps and backward_passes:
            # Several optimizers that share one backward pass take one step together.
            return min(self.steps, backward_passes)
        if self.steps:  # The meter has observed no backward pass.
            return self.steps
        if self.batches:
            # The hook updates its weights without an optimizer. Several backward passes on one
            # batch count as one step.
            return min(backward_passes, self.batches)
        return backward_passes

    @contextmanager
    def uncounted(self) -> Iterator[None]:
        """Leave the operations in the `with` block out of the simulated time."""
        total_before = self.flop_counter.total if self.flop_counter else None
        yield
        if self.flop_counter:
            self.flop_counter.total = total_before

    def logged(self) -> dict[str, float]:
        """Return the mean of the values that were logged under each name, or the largest ε."""
        fetch_numbers([self])
        summaries = {}
        for name, values in self.logs.items():
            known = values
            if self.meter.has_empty_batch:  # The mean loss of an empty Poisson batch is NaN.
                known = [value for value in values if not np.isnan(value)]
            if known:
                summary = np.max(known) if name == "privacy_epsilon" else np.mean(known)
                summaries[name] = float(summary)
            elif name != "loss":  # A training loss of NaN would count as divergence.
                summaries[name] = np.nan
        return summaries

    def loss_and_logs(self) -> tuple[float | None, dict[str, float]]:
        """Return a client's training loss, if it has one, and the means of its other logs."""
        logs = self.logged()
        if "loss" in logs:  # A logged loss takes priority over the losses of `client.train`.
            logged_loss = logs.pop("loss")
            return logged_loss, logs
        last_loss = self.losses[-1] if self.losses else None
        return last_loss, logs

    def latest(self) -> dict[str, float]:
        """Return the last value that was logged under each name."""
        return {name: values[-1] for name, values in self.logs.items()}


def fetch_numbers(activities: Iterable[Activity], others: Sequence[Tensor] = ()) -> list[float]:
    """Replace the losses and logged values that are on a GPU by numbers, with a single wait.

    The same transfer reads the scalar tensors `others`, whose values are returned.
    """
    fetched: list[Any] = [value.double() if value.is_cuda else value.item() for value in others]
    # Each place is a list and the index at which it holds a tensor.
    places = [(fetched, i) for i, value in enumerate(fetched) if isinstance(value, Tensor)]
    for activity in activities:
        if not activity.has_pending_numbers:
            continue
        activity.has_pending_numbers = False
        for values in activity.losses, *activity.logs.values():
            places += [(values, i) for i, value in enumerate(values) if isinstance(value, Tensor)]
    if places:
        numbers = torch.stack([values[index] for values, index in places]).tolist()
        for (values, index), number in zip(places, numbers, strict=True):
            values[index] = number
    return fetched
