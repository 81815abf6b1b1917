"""Run models on test samples: the interface through which evaluation uses any kind of model.

A `Payload` is a dict of tensors with one row per model, and a `Learner` runs the architecture with
such parameters. `OnDemand` stands for inputs that are loaded batch by batch.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Protocol

from torch import Tensor

from fedscale.core.payload import Payload
from fedscale.local.ondemand import OnDemand, evaluate
from fedscale.models.client_axis import count_clients
from fedscale.models.learner import Learner
from fedscale.models.own_losses import OwnLosses


class Models(Protocol):
    """One or more models that can be evaluated on the same samples."""

    def __len__(self) -> int:
        """Return the number of models."""

    def at(self, part: slice) -> Models:
        """Return some of the models."""

    def score(
        self,
        inputs: Tensor | OnDemand,
        labels: Tensor,
        keep_logits: Tensor | None = None,
        own_losses: OwnLosses | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Return the per-sample scores (models, samples) and mean losses (models,), on the CPU.

        If `keep_logits` (models, samples, outputs) is given, the logits are written to it.
        `own_losses` likewise receives the losses of single samples.
        """


@dataclass(frozen=True)
class StackedModels:
    """Models whose parameters are stacked along the first axis of `payload`."""

    learner: Learner
    payload: Payload

    def __len__(self) -> int:
        return count_clients(self.payload)

    def at(self, part: slice) -> StackedModels:
        """Return some of the models."""
        return StackedModels(self.learner, self.payload.at(part))

    def score(
        self,
        inputs: Tensor | OnDemand,
        labels: Tensor,
        keep_logits: Tensor | None = None,
        own_losses: OwnLosses | None = None,
    ) -> tuple[Tensor, Tensor]:
        """Return the per-sample scores and mean losses; see `Models.score`."""
        return evaluate(self.learner, self.payload, inputs, labels, keep_logits, own_losses)
