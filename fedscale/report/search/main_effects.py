"""The main effects of a search: how much of the score's variance each setting explains by itself.

A ridge regression models the score as a sum of main effects: a spline of each numeric setting, and
a constant for each choice. An effect's variance is taken over the values of a random trial.

Optuna's fANOVA fits a random forest instead. A forest predicts poorly where a guided search has
placed few trials, and Optuna averages it over the linear range even of a logarithmic setting.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from optuna.distributions import (
    BaseDistribution,
    CategoricalDistribution,
    FloatDistribution,
    IntDistribution,
)

_GRID_SIZE = 240
_KNOTS = 8
_TREND_SCALE = 2
"""The scale of the linear feature. The ridge penalty then prefers a trend to a bump."""
_PENALTIES = np.logspace(-4, 2, 13)
"""Leave-one-out cross-validation chooses among these."""


class Features(NamedTuple):
    """The regression's features of one setting, with one row per value."""

    tried: np.ndarray
    """For the value of each trial."""
    grid: np.ndarray
    """For values that a random trial draws with equal probability."""


class MainEffects(NamedTuple):
    """What the sum of the settings' main effects says about the trials' scores."""

    shares: dict[str, float]
    """Each setting's share of the main effects' variance, in descending order. They add up to 1."""
    explained: float
    """The R² of predicting each trial from all others, or 0 if it is negative."""


def features(values: Sequence[Any], distribution: BaseDistribution) -> Features:
    """Encode the choices that were tried as one-hot vectors, and numbers as splines."""
    if isinstance(distribution, FloatDistribution | IntDistribution):
        return _numeric_features(np.array(values, float), distribution)
    assert isinstance(distribution, CategoricalDistribution)
    choices = [distribution.to_internal_repr(value) for value in values]
    tried_choices, indices = np.unique(choices, return_inverse=True)
    one_hot = np.eye(len(tried_choices))
    return Features(one_hot[indices], one_hot)


def _numeric_features(
    values: np.ndarray, distribution: FloatDistribution | IntDistribution
) -> Features:
    """Place a spline's knots evenly on the scale on which the search samples."""
    from sklearn.preprocessing import SplineTransformer

    step = distribution.step or 0
    # Optuna draws a stepped value from this wider range, and then rounds it.
    ends = np.array([distribution.low - step / 2, distribution.high + step / 2])
    spaced: Any = np.geomspace if distribution.log else np.linspace
    grid = spaced(ends[0], ends[1], 2 * _GRID_SIZE + 1)[1::2]  # the centres of equal parts
    if step:
        grid = distribution.low + step * np.round((grid - distribution.low) / step)
    if distribution.log:
        values, grid, ends = np.log(values), np.log(grid), np.log(ends)
    spline = SplineTransformer(n_knots=_KNOTS, degree=2).fit([[0], [1]])

    def encoded(numbers: np.ndarray) -> np.ndarray:
        positions = np.interp(numbers, ends, [0, 1])[:, None]
        return np.hstack([spline.transform(positions), _TREND_SCALE * positions])

    return Features(encoded(values), encoded(grid))


def shares(settings: Mapping[str, Features], scores: np.ndarray) -> MainEffects:
    """Fit the main effects to the trials' `scores`, which must not all be equal."""
    from sklearn.linear_model import RidgeCV

    varied = {
        key: setting for key, setting in settings.items() if np.ptp(setting.tried, axis=0).any()
    }
    variances = dict.fromkeys(settings, 0.0)
    explained = 0.0
    if varied:
        blocks = [setting.tried for setting in varied.values()]
        model = RidgeCV(_PENALTIES).fit(np.hstack(blocks), scores)
        held_out_error = -model.best_score_
        explained = max(0.0, 1 - held_out_error / float(np.var(scores)))
        block_ends = np.cumsum([block.shape[1] for block in blocks])
        for key, weights in zip(varied, np.split(model.coef_, block_ends[:-1]), strict=True):
            variances[key] = float(np.var(varied[key].grid @ weights))
    total = sum(variances.values()) or 1.0
    descending = sorted(variances, key=variances.__getitem__, reverse=True)
    return MainEffects({key: variances[key] / total for key in descending}, explained)
