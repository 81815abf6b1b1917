"""The base class of local updates, which train the clients between two aggregations."""

from __future__ import annotations

from typing import Annotated, ClassVar

from pydantic import Field

from fedscale.part import Clients, Near, NotNegative, Part, Positive, RunSettings
from fedscale.payload import Payload


class Local(Part):
    """A local update rule. By default, each client trains its current model on its own data.

    Subclasses override `train`, and `initial` if they keep state between rounds.

    Examples:
        >>> import fedscale as fs
        >>> class WeightDecay(fs.Local):
        ...     strength: float = 0.01
        ...
        ...     def train(self, me):
        ...         return me.fit(correct=lambda g, p: g + self.strength * p).params
        >>> small = {"data.name": "synthetic", "backbone.name": "linear", "data.clients": 4}
        >>> fs.run(fs.preset("fedavg", local=WeightDecay(), rounds=1, **small)).summary["status"]
        'completed'
    """

    slot: ClassVar[str] = "local"

    lr: Positive = 1e-4
    """Learning rate."""
    prompt_lr: NotNegative = 0.0
    """Learning rate of the prompts; 0 uses `lr`."""
    decay: Annotated[float, Field(gt=0, le=1)] = 1.0
    """Factor by which both learning rates decay after every round or cycle."""
    epochs: Annotated[int, Field(ge=1, le=10_000)] = 5
    """Local epochs per round."""
    batch_size: Annotated[int, Field(ge=1, le=1_000_000)] = 16
    """Mini-batch size."""
    steps: Annotated[int, Field(ge=0, le=10**6)] = 0
    """Maximum number of local steps per round; 0 means no limit."""

    def rate(self, name: str, round: int) -> float:
        """Return a parameter's learning rate in a round or cycle, counted from 1."""
        prompts = name in ("prompts", "own.prompts")  # Shared and personal prompts.
        start = self.prompt_lr or self.lr if prompts else self.lr
        return start * self.decay ** (round - 1)

    def ignored_settings(self, run: RunSettings) -> dict[str, str]:
        """Report that `prompt_lr` has no effect in a run without prompts."""
        return {} if run.prompts and run.prompts.held else {"prompt_lr": "no prompts are trained"}

    def train(self, me: Clients) -> Payload:
        """Train and return the changed entries; rows of inactive clients are ignored."""
        return me.fit(me.trained).params

    def receive(self, near: Near, merged: Payload) -> Payload:
        """Return entries that replace or extend the aggregate, also for inactive clients."""
        return Payload()


class Train(Local):
    """Standard local training without gradient correction."""

    key: ClassVar[str] = "train"
