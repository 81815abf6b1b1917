"""Test whether a search's trials differ by more than noise.

Importances are shares of the trials' variance, so they name a setting even if all of it is noise.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
import pandas as pd
from optuna.distributions import CategoricalDistribution
from optuna.trial import FrozenTrial

from fedscale.core.lazy import special
from fedscale.report.values.differences import MIN_SEEDS, ROUNDING_ERROR

_MIN_FREEDOM = 3
"""With fewer residual degrees of freedom, ranks too often fit exactly by chance."""


def p_value(completed: Sequence[FrozenTrial], lost: Sequence[FrozenTrial] = ()) -> float:
    """Return the p-value of the hypothesis that no setting changes the trials' score.

    The `lost` trials have no scores. A second test asks whether a setting predicts which are lost.
    """
    if not completed:
        return 1.0
    if not lost:
        return _of_completed(completed)
    is_lost = np.repeat([0.0, 1.0], [len(completed), len(lost)])
    of_losses = _trend([*completed, *lost], is_lost)
    return min(1.0, 2 * min(_of_completed(completed), of_losses))


def _of_completed(trials: Sequence[FrozenTrial]) -> float:
    by_seed = pd.DataFrame([trial.user_attrs.get("scores", {}) for trial in trials])
    scores = by_seed.dropna().to_numpy(float)  # Some trials' runs may have been removed.
    num_trials, num_seeds = scores.shape
    ranks = pd.Series([trial.value for trial in trials], dtype=float).rank().to_numpy()
    if num_trials < 2 or num_seeds < 2:
        return _trend(trials, ranks)
    if num_seeds < MIN_SEEDS:  # Two seeds cannot tell how correlated the trials' noise is.
        return max(_repeated_measures(scores), _trend(trials, ranks))
    return _repeated_measures(scores)


def _repeated_measures(scores: np.ndarray) -> float:
    """Return the p-value of a repeated-measures ANOVA of scores with the shape (trials, seeds).

    Similar trials share their noise within a seed, which the Huynh-Feldt correction allows for.
    """
    num_trials, num_seeds = scores.shape
    centred = scores - scores.mean(axis=0)
    means = centred.mean(axis=1, keepdims=True)
    residuals = centred - means
    if np.abs(residuals).max() < ROUNDING_ERROR:
        return float(np.abs(means).max() < ROUNDING_ERROR)
    gram = residuals.T @ residuals
    ratio = num_seeds * (num_seeds - 1) * np.square(means).sum() / np.trace(gram)
    effective_rank = np.trace(gram) ** 2 / np.square(gram).sum()
    freedom = num_trials - 1.0
    if (slack := num_seeds - 1 - effective_rank) > ROUNDING_ERROR:
        freedom = min(freedom, (num_seeds * effective_rank - 2) / slack)
    return float(special.fdtrc(freedom, freedom * (num_seeds - 1), ratio))


def _trend(trials: Sequence[FrozenTrial], outcomes: np.ndarray) -> float:
    """Return the Bonferroni-corrected p-value of the setting that best predicts the `outcomes`."""
    settings = pd.DataFrame([trial.params for trial in trials]).dropna(axis=1)
    p_values = []
    for key in settings.columns[settings.nunique() > 1]:
        if isinstance(trials[0].distributions[key], CategoricalDistribution):
            design = pd.get_dummies(settings[key].astype(str)).to_numpy(float)
        else:  # A parabola also finds an optimum inside the range.
            design = np.vander(settings[key].rank(pct=True).to_numpy(), 3)
        p_values.append(_regression(design, outcomes))
    return min(1.0, min(p_values) * len(p_values)) if p_values else 1.0


def _regression(design: np.ndarray, values: np.ndarray) -> float:
    """Return the p-value of the F-test of a linear model against a constant."""
    weights, _, rank, _ = np.linalg.lstsq(design, values, rcond=None)
    fitted = design @ weights
    freedom = len(values) - rank
    if freedom < _MIN_FREEDOM:
        return 1.0
    explained = np.square(fitted - values.mean()).sum() / (rank - 1)
    residual = np.square(values - fitted).sum() / freedom
    return float(special.fdtrc(rank - 1, freedom, explained / max(residual, ROUNDING_ERROR)))
