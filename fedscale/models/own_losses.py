"""Collect per-sample test losses from the forward passes that an evaluation makes anyway.

They cannot be computed afterwards, because a language model's logits are too large to keep.
"""

from __future__ import annotations

from dataclasses import dataclass

import numpy as np
from torch import Tensor

from fedscale.tasks.base import Task, as_targets


@dataclass(frozen=True)
class OwnLosses:
    """The loss of each test sample under the model of the client to which the sample belongs.

    Attributes:
        owners: (samples,), the index of that model. A sample whose index is out of range has none.
        values: (samples,), the array that receives the losses.
    """

    task: Task
    owners: np.ndarray
    values: np.ndarray

    def at(self, samples: slice = slice(None), first_model: int = 0) -> OwnLosses:
        """Return a view for the evaluation of some samples, or of the models from `first_model`."""
        return OwnLosses(self.task, self.owners[samples] - first_model, self.values[samples])

    def add(self, first_model: int, samples: slice, logits: Tensor, labels: Tensor) -> None:
        """Record the losses of one pass, whose `logits` have the shape (models, samples, …)."""
        owners = self.owners[samples] - first_model
        rows = _owned_rows(owners, len(logits))
        if len(rows):
            losses = self.task.losses(logits[owners[rows], rows], as_targets(labels[rows]))
            self.values[samples][rows] = losses.cpu().double().numpy()

    def select(self, losses: np.ndarray) -> None:
        """Record the losses, given those of all models on all samples."""
        rows = _owned_rows(self.owners, len(losses))
        self.values[rows] = losses[self.owners[rows], rows]


def _owned_rows(owners: np.ndarray, num_models: int) -> np.ndarray:
    return np.flatnonzero((owners >= 0) & (owners < num_models))
