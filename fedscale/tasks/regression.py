"""A number for each sample: regression."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np

from fedscale.tasks.base import Task

if TYPE_CHECKING:
    from torch import Tensor


class Numbers(Task):
    """An amount, such as a price or an age: squared error, R².

    Networks learn labels in standard deviations from the mean of the training labels. Records have
    R² = 1 − Σ (prediction − label)² / Σ (label − mean of the test labels)², and the root of the
    mean squared error in the labels' own unit, `rmse`.
    """

    key: ClassVar[str] = "numbers"
    takes: ClassVar[Literal["classes", "numbers", "several"]] = "numbers"

    measures: Literal["r2 rmse"] = "r2 rmse"

    def outputs(self, data: Any) -> int:
        """Return 1."""
        return 1

    def check_data(self, data: Any) -> None:
        """Refuse labels that are all the same, so few samples are there."""
        train, test = data.train.targets, data.test.targets
        if min(train.std(), test.std()) == 0:
            raise ValueError(
                f"the labels of {len(train):,} training or {len(test):,} test samples are all the "
                "same; take more (data.train_size, data.test_size, data.validation)"
            )

    def targets(self, split: Any, data: Any) -> np.ndarray:
        """Return the numbers, in standard deviations from the mean of the training ones."""
        mean, deviation = self.unit(data)
        return ((split.targets - mean) / deviation).astype(np.float32)

    def losses(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the squared error."""
        return (outputs[..., 0] - labels).square()

    def scores(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the negative squared error, of which `final_scores` makes R²."""
        return -(outputs[..., 0] - labels).square()

    def final_scores(self, scores: np.ndarray, labels: np.ndarray) -> np.ndarray:
        """Return what each sample adds to R²; its mean over all of them is R²."""
        return 1 + scores / labels.var(dtype=np.float64)

    def extra_measures(
        self, scores: np.ndarray, losses: np.ndarray, data: Any
    ) -> dict[str, np.ndarray]:
        """Return the root of the mean squared error."""
        variance = self.targets(data.test, data).var(dtype=np.float64)
        return {"rmse": self.unit(data)[1] * np.sqrt((1 - scores) * variance)}

    def unit(self, data: Any) -> tuple[float, float]:
        """Return mean and standard deviation of the training labels."""
        return float(data.train.targets.mean()), float(data.train.targets.std())

    def in_unit(self, values: Any, unit: Any) -> Any:
        """Return predictions, or targets, as the data have them."""
        mean, deviation = unit
        return values * deviation + mean
