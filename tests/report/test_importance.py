"""A search's importances against the planted shares of an additive score."""

import numpy as np
import optuna
import pytest
from optuna.distributions import CategoricalDistribution, FloatDistribution, IntDistribution

from fedscale.report import importance
from fedscale.sweep.search import optuna_study, startup_trials

EFFECT_OF_CHOICE = dict(zip("abcdefgh", [0, 0, 0, -1, 0, 0, 0, 0.2], strict=True))
# Each axis has its range, and the term that a value adds to the score.
AXES = {
    "linear": (FloatDistribution(0, 0.9), lambda value: value),
    "log": (FloatDistribution(1e-10, 1, log=True), lambda value: min(np.log10(value), -4)),
    "integer": (IntDistribution(1, 3), lambda value: value == 1),
    "log integer": (IntDistribution(1, 1024, log=True), lambda value: min(np.log2(value), 5)),
    "choice": (CategoricalDistribution([*EFFECT_OF_CHOICE]), EFFECT_OF_CHOICE.get),
}


def planted_search(shares, num_trials=100, guided=False):
    """Return a search in which each axis has the given share of the variance of random trials."""
    space = {key: AXES[key][0] for key in shares}
    study = optuna.create_study(sampler=optuna.samplers.RandomSampler(seed=0))
    points = [study.ask(space).params for _ in range(3 * num_trials)]
    deviations = {key: np.std([AXES[key][1](point[key]) for point in points]) for key in shares}
    if guided:
        study = optuna_study("max", 0, "", 1, startup_trials(num_trials))
    for _ in range(num_trials):
        trial = study.ask(space)
        terms = {key: AXES[key][1](value) / deviations[key] for key, value in trial.params.items()}
        study.tell(trial, float(sum(np.sqrt(shares[key]) * terms[key] for key in shares)))
    return study


def estimated(study):
    _, _, shares = next(importance.importances(study))
    return shares


def test_a_logarithmic_range_is_weighted_by_decade():
    shares = {"log": 0.9, "linear": 0.1}
    assert estimated(planted_search(shares, num_trials=20)) == pytest.approx(shares, abs=0.15)


@pytest.mark.slow
@pytest.mark.parametrize("guided", [False, True])
@pytest.mark.parametrize(
    "shares",
    [
        {"linear": 0.25, "log": 0.25, "integer": 0.25, "choice": 0.25},
        {"log integer": 0.6, "linear": 0.4, "choice": 0},
        {"choice": 0.5, "log": 0.3, "log integer": 0.2},
    ],
)
def test_importances_of_100_trials_are_near_the_planted_shares(shares, guided):
    assert estimated(planted_search(shares, guided=guided)) == pytest.approx(shares, abs=0.15)


def test_a_fixed_setting_explains_nothing_and_one_that_some_trials_lack_is_left_out():
    study = optuna.create_study()
    for number in range(6):
        space = {"rate": FloatDistribution(0, 5), "fixed": FloatDistribution(1, 1, log=True)}
        params = {"rate": number, "fixed": 1}
        if number % 2:
            space["depth"], params["depth"] = IntDistribution(1, 5), number
        study.add_trial(optuna.trial.create_trial(params=params, distributions=space, value=number))
    assert estimated(study) == {"rate": 1, "fixed": 0}
