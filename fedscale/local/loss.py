"""The `loss` component: a criterion that replaces the task's loss in training."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

from fedscale.core.part import Part, RunSettings, overrides_hook
from fedscale.local.callables import WrappedCallable, wrap


class Loss(Part):
    """The criterion that clients minimize. Evaluation keeps the task's loss.

    The setting also takes a criterion itself, such as `nn.CrossEntropyLoss(label_smoothing=0.1)`,
    its class, or a function of `(outputs, targets)`.

    Examples:
        >>> import fedscale as fs
        >>> from torch import nn
        >>> class Smoothed(fs.Loss):
        ...     smoothing: float = 0.1
        ...
        ...     def build(self, num_classes):
        ...         return nn.CrossEntropyLoss(label_smoothing=self.smoothing)
        >>> fs.preset("scaffold", loss=Smoothed(), **{"loss.smoothing": 0.2}).loss.smoothing
        0.2
    """

    slot: ClassVar[str] = "loss"
    others: ClassVar[str] = "a criterion or a function of outputs and targets"

    def build(self, num_classes: int) -> Callable[..., Any]:
        """Return a function from a mini-batch's `(outputs, targets)` to its loss.

        Args:
            num_classes: the number of the model's outputs per sample or pixel.
        """
        raise NotImplementedError

    @classmethod
    def class_for(cls, found: Any) -> type[Part] | None:
        """Wrap a criterion, its class, or a function that returns one; else return None."""
        return wrap(_WrappedLoss, found)

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError unless there is a criterion, and the task has a target per sample."""
        if not overrides_hook(self, "build"):
            raise ValueError(
                f"{self.as_setting}: there is no criterion; set "
                "loss.name=torch.nn:CrossEntropyLoss or loss.name=FILE.py:NAME, or override build()"
            )
        if run.backbone.predicts_tokens:
            raise ValueError(
                f"{self.as_setting}: next-token prediction always trains with the cross-entropy of "
                "its tokens; remove the setting"
            )


class _WrappedLoss(WrappedCallable, Loss):
    """A criterion that the user has passed as an object, a class or a function."""
