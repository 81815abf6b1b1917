"""The `batch_transform` component: a transform of whole mini-batches, such as MixUp."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, ClassVar

from fedscale.core.part import Part, RunSettings, overrides_hook
from fedscale.local.callables import WrappedCallable, wrap


class BatchTransform(Part):
    """A transform of each client's training mini-batches, such as MixUp or CutMix.

    The setting also takes a transform itself, as in `batch_transform=v2.MixUp(num_classes=10)`, its
    class, a function of `(inputs, targets)`, or a `collate_fn`.

    Examples:
        >>> import fedscale as fs
        >>> from torchvision.transforms import v2
        >>> class Either(fs.BatchTransform):
        ...     alpha: float = 1.0
        ...
        ...     def build(self, num_classes):
        ...         options = {"alpha": self.alpha, "num_classes": num_classes}
        ...         return v2.RandomChoice([v2.MixUp(**options), v2.CutMix(**options)])
        >>> fs.preset("fedprox", batch_transform=Either(alpha=0.2)).batch_transform.alpha
        0.2
    """

    slot: ClassVar[str] = "batch_transform"
    others: ClassVar[str] = "a transform of a mini-batch or a collate_fn"

    def build(self, num_classes: int) -> Callable[..., Any]:
        """Return a function from a mini-batch's `(inputs, targets)` to new ones.

        Args:
            num_classes: the number of the model's outputs per sample or pixel.
        """
        raise NotImplementedError

    @classmethod
    def class_for(cls, found: Any) -> type[Part] | None:
        """Wrap a transform, its class, or a function that returns one; else return None."""
        return wrap(_WrappedTransform, found)

    def check(self, run: RunSettings) -> None:
        """Raise a ValueError unless there is a transform, and the task has a target per sample."""
        if not overrides_hook(self, "build"):
            raise ValueError(
                f"{self.as_setting}: there is no transform; set batch_transform.name=FILE.py:NAME, "
                "or override build()"
            )
        if run.backbone.predicts_tokens:
            raise ValueError(
                f"{self.as_setting}: next-token prediction derives its targets from the texts, so "
                "its batches cannot be transformed; remove the setting"
            )


class _WrappedTransform(WrappedCallable, BatchTransform):
    """A batch transform that the user has passed as an object, a class or a function."""
