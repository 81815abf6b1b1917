"""Regression with one or several targets per sample: `task.name=regression`.

`data` is the run's `Dataset`, and a split's `targets` are its labels on their original scale.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, ClassVar, Literal

import numpy as np

from fedscale.tasks.base import Task
from fedscale.tasks.column_names import target_columns

if TYPE_CHECKING:
    from torch import Tensor


class Regression(Task):
    """Regression with squared-error loss, evaluated by R² and RMSE.

    Targets are standardized with the mean and standard deviation of the training labels. R² is 1 −
    Σ (prediction − label)² / Σ (label − mean test label)². RMSE is in the labels' original unit.
    Several targets are standardized separately, and the loss, R² and RMSE are their plain means.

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
    pooled_variance: bool = False
    """Where the targets vary much less within a fold than overall, divide each fold's squared error
    by the variance of all folds. The folds' mean R² is then that of all predictions together.
    Unless set, this is chosen whenever there is such a fold."""

    def outputs(self, data: Any) -> int:
        """Return the number of targets per sample."""
        return int(data.train.targets.shape[1]) if _has_several_targets(data) else 1

    def check_data(self, data: Any) -> None:
        """Reject a training or test split whose labels are constant."""
        train = data.train.targets
        test = data.test.targets
        is_constant = (np.ptp(train, axis=0) == 0) | (np.ptp(test, axis=0) == 0)
        if is_constant.any():
            target = f"in target {is_constant.argmax() + 1}, " if is_constant.size > 1 else ""
            raise ValueError(
                f"{target}the labels of the {len(train):,} training samples or the {len(test):,} "
                "test samples are all the same, so R² is undefined; check data.label, or raise "
                "data.train_size, data.test_size or data.validation"
            )

    def targets(self, split: Any, data: Any) -> np.ndarray:
        """Return the labels, standardized with the training set's statistics."""
        mean, deviation = self.unit(data)
        return ((split.targets - mean) / deviation).astype(np.float32)

    def losses(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return the squared error, averaged over a sample's targets."""
        errors = _squared_errors(outputs, labels)
        return errors.mean(-1) if errors.ndim == outputs.ndim else errors

    def scores(self, outputs: Tensor, labels: Tensor) -> Tensor:
        """Return each sample's negative squared error, from which R² is later computed."""
        return -_squared_errors(outputs, labels)

    def final_scores(self, scores: np.ndarray, labels: np.ndarray) -> np.ndarray:
        """Rescale the negative squared errors in `scores` so that their test mean is R²."""
        by_target: np.ndarray = 1 + scores / labels.var(axis=0, dtype=np.float64)
        return by_target.mean(-1) if labels.ndim == 2 else by_target

    def _test_scores(self, scores: np.ndarray, labels: np.ndarray, data: Any) -> np.ndarray:
        if not self._pools_variance(data):
            return self.final_scores(scores, labels)
        # `final_scores` divides by the variance of these labels.
        own_variance = data.test.targets.var(axis=0, dtype=np.float64)
        return self.final_scores(scores * own_variance / data._pooled_variance, labels)

    def _pools_variance(self, data: Any) -> bool:
        has_narrow_folds = getattr(data, "_pooled_variance", None) is not None
        return self.pooled_variance and has_narrow_folds

    def _test_variance(self, data: Any) -> Any:
        """Return the variance by which R² divides, for each target and in its original unit."""
        if self._pools_variance(data):
            return data._pooled_variance
        return data.test.targets.var(axis=0, dtype=np.float64)

    def _sample_measures(self, scores: np.ndarray, data: Any) -> dict[str, np.ndarray]:
        measures = self.pooled_measures(scores)
        variance = getattr(data, "_pooled_variance", None)
        if variance is not None and type(self).scores is Regression.scores:
            _, deviation = self.unit(data)
            r2 = 1 + scores.mean(axis=1, dtype=np.float64) * np.square(deviation) / variance
            measures = {"r2_pooled": r2.reshape(len(r2), -1).mean(1)} | measures
        if not _has_several_targets(data):
            return measures
        return self._target_measures(-scores.mean(axis=1, dtype=np.float64), data) | measures

    def _site_measures(
        self, scores: np.ndarray, sizes: np.ndarray, data: Any
    ) -> dict[str, np.ndarray]:
        measures = super()._site_measures(scores, sizes, data)
        if not _has_several_targets(data):
            return measures
        sums = np.add.reduceat(scores, np.cumsum(sizes) - sizes, dtype=np.float64)
        return self._target_measures(-sums / sizes[:, None], data) | measures

    def _target_measures(self, errors: np.ndarray, data: Any) -> dict[str, np.ndarray]:
        """Return the mean RMSE, and each target's R² and RMSE.

        `errors` has the mean squared errors of the standardized targets, as (models, targets).
        """
        _, deviations = self.unit(data)
        rmse = np.sqrt(errors) * deviations
        measures = {"rmse": rmse.mean(-1)}
        if type(self).scores is not Regression.scores:  # The errors may not be squared ones.
            return measures
        r2 = 1 - rmse**2 / self._test_variance(data)
        for metric, values in (("r2", r2), ("rmse", rmse)):
            columns = target_columns(metric, data.preprocessing, count=values.shape[1])
            measures.update(zip(columns, values.T, strict=False))
        return measures

    def extra_measures(
        self, scores: np.ndarray, losses: np.ndarray, data: Any
    ) -> dict[str, np.ndarray]:
        """Return the root mean squared error, given each client's `scores` and `losses`."""
        if _has_several_targets(data):  # Their mean R² does not determine their mean RMSE.
            return {}
        # `scores` holds each client's R², so (1 − R²) · variance is its standardized squared error.
        if self._pools_variance(data):
            return {"rmse": np.sqrt((1 - scores) * data._pooled_variance)}
        variance = self.targets(data.test, data).var(dtype=np.float64)
        deviation = self.unit(data)[1]
        return {"rmse": deviation * np.sqrt((1 - scores) * variance)}

    def unit(self, data: Any) -> tuple[Any, Any]:
        """Return mean and standard deviation of the training labels, or a warm start's."""
        if saved := getattr(data, "_target_scale", None):
            return saved[0], saved[1]
        targets = data.train.targets
        if (validates := getattr(data.train, "_validates", None)) is not None:
            targets = targets[~validates]
        return targets.mean(axis=0).tolist(), targets.std(axis=0).tolist()

    def in_unit(self, values: Any, unit: Any) -> Any:
        """Undo the standardization of predicted or true `values`, given the statistics `unit`."""
        mean, deviation = unit
        if isinstance(mean, list) and hasattr(values, "new_tensor"):
            mean, deviation = values.new_tensor(unit)
        return values * deviation + mean


def _has_several_targets(data: Any) -> bool:
    return data is not None and np.ndim(data.train.targets) == 2


def _squared_errors(outputs: Tensor, labels: Tensor) -> Tensor:
    """Return errors in the shape of `labels`, which have a last axis only with several targets."""
    predictions = outputs if labels.ndim == outputs.ndim else outputs[..., 0]
    return (predictions - labels).square()
