"""Regression with one target per sample: `task.name=regression`.

`data` is the run's `Dataset`, and a split's `targets` are its labels on their original scale.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np

from fedscale.tasks.base import Task

if TYPE_CHECKING:
    from torch import Tensor


class Regression(Task):
    """Regression with squared-error loss, evaluated by R² and RMSE.

    Targets are standardized with the mean and standard deviation of the training labels. R² is 1 −
    Σ (prediction − label)² / Σ (label − mean test label)². RMSE is in the labels' original unit.

    Examples:
        >>> import fedscale as fs
        >>> import torch
        >>> fs.Regression().losses(torch.tensor([[3.0]]), torch.tensor([1.0])).tolist()
        [4.0]
    """

    # The name under which results store `task.name=regression`
    key: ClassVar[str] = "numbers"
    target_type: ClassVar[str] = "continuous"

    measures: Literal["r2 rmse"] = "r2 rmse"

    def outputs(self, data: Any) -> int:
        """Return 1: the model predicts one value per sample."""
        return 1

    def check_data(self, data: Any) -> None:
        """Reject a training or test split whose labels are constant."""
        train = data.train.targets
        test = data.test.targets
        if min(train.std(), test.std()) == 0:
            raise ValueError(
                f"the labels of the {len(train):,} training samples or the {len(test):,} test "
                "samples are all the same, so R² is undefined; check data.label, or raise "
                "data.train_size, data.test_size or data.validation"
            )

    def targets(self, split: Any, data: Any) -> np.ndarray:
        """Return the labels, standardized with the training set's statistics."""
        mean, deviation = self.unit(data)
        return ((split.targets - mean) / deviation).astype(np.float32)

    def losses(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the squared error."""
        return (outputs[..., 0] - labels).square()

    def scores(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return each sample's negative squared error, from which R² is later computed."""
        return -(outputs[..., 0] - labels).square()

    def final_scores(self, scores: np.ndarray, labels: np.ndarray) -> np.ndarray:
        """Rescale the negative squared errors in `scores` so that their test mean is R²."""
        return 1 + scores / labels.var(dtype=np.float64)

    def extra_measures(
        self, scores: np.ndarray, losses: np.ndarray, data: Any
    ) -> dict[str, np.ndarray]:
        """Return the root mean squared error, given each client's `scores` and `losses`."""
        # `scores` holds each client's R², so (1 − R²) · variance is its standardized squared error.
        variance = self.targets(data.test, data).var(dtype=np.float64)
        deviation = self.unit(data)[1]
        return {"rmse": deviation * np.sqrt((1 - scores) * variance)}

    def unit(self, data: Any) -> tuple[float, float]:
        """Return mean and standard deviation of the training labels, or a warm start's."""
        if saved := getattr(data, "_target_scale", None):
            return saved[0], saved[1]
        targets = data.train.targets
        if (validates := getattr(data.train, "_validates", None)) is not None:
            targets = targets[~validates]
        return float(targets.mean()), float(targets.std())

    def in_unit(self, values: Any, unit: Any) -> Any:
        """Undo the standardization of predicted or true `values`, given the statistics `unit`."""
        mean, deviation = unit
        return values * deviation + mean
