"""Compute the training loss of the setting `loss`, for one client or for several at once."""

from __future__ import annotations

from copy import copy
from functools import lru_cache
from typing import Any

import torch
from torch import Tensor, nn

from fedscale.core.part import RunSettings
from fedscale.tasks.base import NO_LABEL

_SAMPLE_MEANS = (
    nn.BCEWithLogitsLoss,
    nn.CrossEntropyLoss,
    nn.HuberLoss,
    nn.L1Loss,
    nn.MSELoss,
    nn.SmoothL1Loss,
)
"""PyTorch's criteria that, without weights, average a loss of each sample alone."""


class Criterion:
    """The user's criterion on one device.

    Attributes:
        function: the criterion itself.
        is_sample_mean: whether the loss is known to be the mean of the single samples' losses.
    """

    def __init__(self, function: Any, target_type: str) -> None:
        self.function = function
        self.is_sample_mean = _is_sample_mean(function)
        self._has_float_targets = target_type in ("continuous", "multilabel")
        self._unreduced = None
        # The mean over masks leaves out the ignored pixels, of which each client has other numbers.
        if self.is_sample_mean and target_type != "masks":
            self._unreduced = copy(function)
            self._unreduced.reduction = "none"

    def __call__(self, logits: Tensor, targets: Tensor) -> Tensor:
        """Return the loss of one mini-batch, as a scalar."""
        loss = self.function(logits, self._matched(targets, logits))
        if not isinstance(loss, Tensor):
            raise TypeError(f"the loss is a {type(loss).__name__}, not a tensor")
        return loss.mean() if loss.ndim else loss

    def of_clients(self, places: list[int], logits: Tensor, targets: Tensor) -> Tensor:
        """Return each client's loss from tensors (clients, batch, …), as a `GroupLoss` needs."""
        if self._unreduced is None:
            # Autograd forbids changing a result of `unbind` in place, which a criterion might do.
            batches = zip(logits.unbind(), targets, strict=True)
            return torch.stack([self(outputs.clone(), y) for outputs, y in batches])
        all_logits = logits.flatten(0, 1)
        all_targets = self._matched(targets.flatten(0, 1), all_logits)
        losses: Tensor = self._unreduced(all_logits, all_targets)
        return losses.reshape(len(logits), -1).mean(1)

    def sum_of_samples(self, logits: Tensor, targets: Tensor) -> Tensor:
        """Return the sum of the losses that a mini-batch's samples have on their own."""
        return self.of_clients([], logits[:, None], targets[:, None]).sum()

    def _matched(self, targets: Tensor, logits: Tensor) -> Tensor:
        # Targets (n,) would broadcast against the outputs (n, 1) of a regression.
        return (
            targets.to(logits.dtype).reshape(logits.shape) if self._has_float_targets else targets
        )


def criterion_of(run: RunSettings, dataset: Any, device: torch.device) -> Criterion | None:
    """Return the criterion of the run's setting `loss`, or None if it has none."""
    if run.loss is None:
        return None
    num_classes = run.task.output_shape(dataset)[0]
    return _built(run.loss, run.code("loss"), num_classes, run.task.target_type, device)


@lru_cache(maxsize=32)
@torch.inference_mode(mode=False)  # Training may use a criterion that an evaluation has built.
def _built(
    component: Any, code: str, num_classes: int, target_type: str, device: torch.device
) -> Criterion:
    """Build a criterion. The hash `code` changes with the global variables that it reads."""
    function = component.build(num_classes)
    if isinstance(function, nn.Module):  # It may have class weights.
        function = function.to(device)
    return Criterion(function, target_type)


def _is_sample_mean(function: Any) -> bool:
    if type(function) not in _SAMPLE_MEANS:
        return False
    has_weights = any(True for _ in function.buffers())
    ignores_class = getattr(function, "ignore_index", NO_LABEL) != NO_LABEL
    return function.reduction == "mean" and not has_weights and not ignores_class
