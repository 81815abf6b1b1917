"""Score a nearest-neighbour model with and without the training samples that a split withholds.

Such a model needs no fitting, so every sample can be scored with its own training set. It also
takes less time than importing scikit-learn. A score is the R² of the targets, or of the one-hot
classes.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

_NEIGHBOURS = (1, 4, 16)
_MAX_DEVIATIONS = 4
"""Standardized values are clipped to this, so that no outlier decides a score."""
_MIN_WEIGHT = 0.1
"""The weight of a feature that is uncorrelated with the targets. It may still identify a group."""
_CLEAR_DIFFERENCE = 0.09
_SMALL_DIFFERENCE = 0.03
"""This difference between two scores suffices if it is at least three times the smaller error."""
_STANDARD_ERRORS = 2.5


class Scores(NamedTuple):
    """The scores with a random split and with a stricter one."""

    at_random: float
    held_out: float
    standard_error: float
    """That of their difference."""

    @property
    def differ(self) -> bool:
        """Whether the random split scores clearly and significantly higher."""
        clear = min(_CLEAR_DIFFERENCE, max(_SMALL_DIFFERENCE, 3 * (1 - self.at_random)))
        margin = max(clear, _STANDARD_ERRORS * self.standard_error)
        return self.at_random - self.held_out > margin


class QuickModel:
    """Predicts the targets (N, K) of each of N samples from those of its nearest neighbours."""

    def __init__(self, inputs: np.ndarray, targets: np.ndarray, groups: np.ndarray) -> None:
        """Compute all distances. No sample is predicted from its own one of the `groups`."""
        self._targets = targets - targets.mean(axis=0)
        self._variance = max(float(np.square(self._targets).sum(axis=1).mean()), 1e-12)
        correlations = standardized(inputs).T @ standardized(targets) / len(inputs)
        weights = np.maximum(np.abs(correlations).max(axis=1), _MIN_WEIGHT)
        points = (inputs * weights).astype(np.float32)
        self._distances = np.square(points).sum(axis=1) - 2 * points @ points.T
        # Without noise, the order of the rows would decide among equally distant neighbours.
        self._distances += 1e-4 * np.random.default_rng(0).random(len(points), np.float32)
        self._is_related = groups[:, None] == groups
        self._distances[self._is_related] = np.inf

    def score(self) -> float:
        """Return the score with a random split."""
        return 1 - float(self._errors(self._predictions()).mean())

    def on_new_groups(self, groups: np.ndarray, knows_groups: bool) -> Scores:
        """Compare a random split with one that keeps the `groups`, numbered from 0, whole.

        With `knows_groups`, the group is an input, so the model can learn an offset for each. A
        new group gets the offset of the adjacent ones, which suffices if they are measurements.
        """
        steps = np.abs(groups[:, None] - groups)
        held_out = self._predictions(withheld=steps == 0)
        at_random = self._predictions()
        if knows_groups:
            residuals = self._targets - held_out[1]
            at_random.append(self._shrunk_means(residuals, steps == 0))
            held_out.append(self._shrunk_means(residuals, steps == 1))
        random_errors = self._errors([*held_out, *at_random])
        held_out_errors = self._errors(held_out)
        standard_error = _standard_error(held_out_errors - random_errors)
        return Scores(1 - random_errors.mean(), 1 - held_out_errors.mean(), standard_error)

    def on_latest(self, is_latest: np.ndarray) -> Scores:
        """Compare a random split with one that holds out the latest samples."""
        targets = self._targets[is_latest]
        variance = max(targets.var(axis=0).sum(), self._variance / 10)
        predictions = self._predictions(withheld=is_latest)
        squares = [np.square(each[is_latest] - targets).sum(axis=1) for each in predictions]
        errors = min(squares, key=np.sum) / variance
        return Scores(self.score(), 1 - errors.mean(), _standard_error(errors))

    def _shrunk_means(self, values: np.ndarray, is_used: np.ndarray) -> np.ndarray:
        """Return for each sample the mean of the values that its row of `is_used` selects."""
        weights = (is_used & ~self._is_related).astype(np.float32)
        return np.asarray(weights @ values / (weights.sum(axis=1, keepdims=True) + 1))

    def _predictions(self, withheld: np.ndarray | None = None) -> list[np.ndarray]:
        """Return the mean targets of the nearest neighbours, for each number in `_NEIGHBOURS`."""
        distances = self._distances
        if withheld is not None:
            distances = np.where(withheld, np.inf, distances)
        most = min(_NEIGHBOURS[-1], len(distances) - 1)
        nearest = np.argpartition(distances, most, axis=1)[:, :most]
        order = np.take_along_axis(distances, nearest, axis=1).argsort(axis=1, kind="stable")
        targets = self._targets[np.take_along_axis(nearest, order, axis=1)]
        return [targets[:, :count].mean(axis=1) for count in _NEIGHBOURS]

    def _errors(self, predictions: list[np.ndarray]) -> np.ndarray:
        """Return each sample's relative squared error with the best blend of the predictions."""
        columns = np.column_stack([prediction.ravel() for prediction in predictions])
        weights, *_ = np.linalg.lstsq(columns, self._targets.ravel())
        while (weights < 0).any():  # Those would exploit that a sample is not its own neighbour.
            columns = np.delete(columns, weights.argmin(), axis=1)
            weights, *_ = np.linalg.lstsq(columns, self._targets.ravel())
        blend = (columns @ weights).reshape(self._targets.shape)
        return np.asarray(np.square(self._targets - blend).sum(axis=1) / self._variance)


def standardized(values: np.ndarray) -> np.ndarray:
    """Scale the columns of a matrix to unit variance. Missing values become the mean, 0."""
    known = np.ma.masked_invalid(values.astype(np.float64))
    scaled = (known - known.mean(axis=0)) / known.std(axis=0)
    return np.asarray(scaled.filled(0).clip(-_MAX_DEVIATIONS, _MAX_DEVIATIONS))


def _standard_error(values: np.ndarray) -> float:
    return float(values.std() / np.sqrt(len(values)))
