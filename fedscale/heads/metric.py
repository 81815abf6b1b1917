"""What is made of the clients' predictions, beside their accuracy."""

from __future__ import annotations

from collections.abc import Mapping, Set
from functools import lru_cache, partial
from types import FunctionType
from typing import Any, ClassVar

import numpy as np

from fedscale.models.factories import Called, class_calling, parameters
from fedscale.part import Part


class Metric(Part):
    """Numbers that are recorded of every client whenever it is measured: one for each column."""

    slot: ClassVar[str] = "metric"
    others: ClassVar[str] = "and no function"

    def unused_slots(self, run: dict[str, Any]) -> tuple[str, ...]:
        """Without a measure there is nothing to record."""
        return ("metric",) if type(self) is Metric else ()

    def measure(self, labels: np.ndarray, logits: np.ndarray) -> Mapping[str, float]:
        """Return the numbers of one client, by column of `columns`.

        Args:
            labels: (B,) int64, of the test samples; as the task has them, where it is another.
            logits: (B, K) float32, of the client's model.
        """
        raise NotImplementedError(f"{type(self).__name__} has no measure")

    def numbers(self, labels: np.ndarray, logits: np.ndarray) -> dict[str, float]:
        """Return what `measure` does, checked.

        Raises:
            ValueError: other columns than the class names.
        """
        numbers = self.measure(labels, logits)
        if not isinstance(numbers, Mapping) or {*numbers} != {*self.columns}:
            got = (
                ", ".join(map(str, numbers))
                if isinstance(numbers, Mapping)
                else type(numbers).__name__
            )
            raise ValueError(f"measure returned {got}; its columns are {', '.join(self.columns)}")
        for name, value in numbers.items():
            if not isinstance(value, int | float | np.number) and getattr(value, "ndim", 1):
                raise ValueError(f"{name} is {type(value).__name__}, not a number")
        return {name: float(numbers[name]) for name in self.columns}

    @classmethod
    def class_for(cls, found: Any) -> type[Part] | None:
        """Return the class of parts for a function (labels, predicted) → number."""
        inner = found.func if isinstance(found, partial) else found
        return _made_of(found) if isinstance(inner, FunctionType) else None


class F1(Metric):
    """F1 = 2·TP / (2·TP + FP + FN) of each class that is there or predicted, and their mean."""

    key: ClassVar[str] = "f1"
    needs: ClassVar[Set[str]] = {"classes"}
    columns: ClassVar[tuple[str, ...]] = ("f1",)

    def measure(self, labels: np.ndarray, logits: np.ndarray) -> Mapping[str, float]:
        """Return the mean."""
        predicted, classes = logits.argmax(1), logits.shape[1]
        labelled, called = (np.bincount(each, minlength=classes) for each in (labels, predicted))
        right = np.bincount(labels[labels == predicted], minlength=classes)
        occurring = labelled + called > 0
        return {"f1": float(np.mean(2 * right[occurring] / (labelled + called)[occurring]))}


@lru_cache(maxsize=256)
def _made_of(function: Any) -> type[Metric]:
    """Return a class whose only column has the function's name."""
    inner = function.func if isinstance(function, partial) else function
    filled = (*list(parameters(function))[:2], "logits")
    kind: type[Metric] = class_calling(_Function, function, filled, columns=(inner.__name__,))
    return kind


class _Function(Called, Metric):
    def measure(self, labels: np.ndarray, logits: np.ndarray) -> Mapping[str, float]:
        (function,) = self.source
        asked = {"logits": logits} if "logits" in parameters(function) else {}
        predicted = logits.argmax(1) if logits.shape[1] > 1 else logits[:, 0]
        if labels.shape == logits.shape:  # several for each sample, true or not
            predicted = (logits > 0).astype(labels.dtype)
        return {self.columns[0]: function(labels, predicted, **asked, **self.options)}
