"""Single-label classification: `task.name=classification`."""

from __future__ import annotations

from collections.abc import Set
from typing import TYPE_CHECKING, ClassVar, Literal

from fedscale.core.lazy import F
from fedscale.tasks.base import Task

if TYPE_CHECKING:
    from torch import Tensor


class Classification(Task):
    """Classification with cross-entropy loss, evaluated by accuracy.

    Examples:
        >>> import fedscale as fs
        >>> import torch
        >>> fs.Classification().scores(torch.eye(2), torch.tensor([0, 0])).tolist()
        [True, False]
    """

    # The name under which results store `task.name=classification`
    key: ClassVar[str] = "classes"

    measures: Literal["accuracy"] = "accuracy"

    @property
    def offers(self) -> Set[str]:
        """The capabilities that other components may require of the task: here {"classes"}.

        Components that need class labels, such as closed-form classifiers, require this tag.
        """
        return {"classes"}

    def losses(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the cross-entropy."""
        # The outputs are (…, classes), but PyTorch expects the classes in dimension 1.
        return F.cross_entropy(outputs.movedim(-1, 1), labels, reduction="none")

    def padded(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return per-sample losses with 0 for padding, which cross-entropy already ignores."""
        has_own_loss = type(self).losses is not Classification.losses
        if has_own_loss or labels.is_floating_point():  # Soft targets are padded with NaN.
            return super().padded(outputs, labels)
        return self.losses(outputs, labels)

    def total(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the summed loss of a batch; cross-entropy uses PyTorch's `reduction="sum"`."""
        if type(self).losses is not Classification.losses:
            return super().total(outputs, labels)
        return F.cross_entropy(outputs.movedim(-1, 1), labels, reduction="sum")

    def scores(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return whether each sample is classified correctly."""
        return outputs.argmax(-1) == labels


CLASSES = Classification()
"""The default task."""
