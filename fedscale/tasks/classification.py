"""One class for each sample."""

from __future__ import annotations

from collections.abc import Set
from typing import TYPE_CHECKING, ClassVar, Literal

from fedscale.lazy import F
from fedscale.tasks.base import Task

if TYPE_CHECKING:
    from torch import Tensor


class Classes(Task):
    """One of K classes: cross-entropy, accuracy."""

    key: ClassVar[str] = "classes"

    measures: Literal["accuracy"] = "accuracy"

    @property
    def offers(self) -> Set[str]:
        """Samples that belong to classes."""
        return {"classes"}

    def losses(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the cross-entropy."""
        return F.cross_entropy(outputs.movedim(-1, 1), labels, reduction="none")

    def padded(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the losses; the cross-entropy leaves out by itself what is no sample."""
        if type(self).losses is not Classes.losses:  # a user's
            return super().padded(outputs, labels)
        return self.losses(outputs, labels)

    def total(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the sum of the losses, rounded as torch rounds that of cross-entropies."""
        if type(self).losses is not Classes.losses:
            return super().total(outputs, labels)
        return F.cross_entropy(outputs.movedim(-1, 1), labels, reduction="sum")

    def scores(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return which samples are predicted right."""
        return outputs.argmax(-1) == labels


CLASSES = Classes()
"""The task where nothing is said, and of methods that know no other."""
