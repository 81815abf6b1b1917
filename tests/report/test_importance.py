"""A search's importances against the planted shares of an additive score."""

import re

import numpy as np
import optuna
import pytest
from optuna.distributions import CategoricalDistribution, FloatDistribution, IntDistribution
from optuna.trial import TrialState
from sklearn.linear_model import Ridge
from sklearn.model_selection import LeaveOneOut, cross_val_predict

from fedscale.report.search import importance, main_effects
from fedscale.report.search.optuna_plots import study_figures
from fedscale.sweep.search.optuna_study import optuna_study, startup_trials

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


RATE = FloatDistribution(0.01, 1, log=True)
UNIT = FloatDistribution(0, 1)


def random_search(space, score, num_trials, seed=0, direction="maximize"):
    """Return random trials with three seeds. `score` may drop settings, and None diverges."""
    rng = np.random.default_rng(seed)
    draws = optuna.create_study(sampler=optuna.samplers.RandomSampler(seed))
    study = optuna.create_study(direction=direction)
    for _ in range(num_trials):
        params = dict(draws.ask(space).params)
        result = {"state": TrialState.FAIL}
        if (mean := score(params)) is not None:
            by_seed = mean + 0.01 * rng.normal(size=3)
            result = {"value": by_seed.mean(), "user_attrs": {"scores": dict(enumerate(by_seed))}}
        ranges = {key: space[key] for key in params}
        study.add_trial(optuna.trial.create_trial(params=params, distributions=ranges, **result))
    return study


@pytest.mark.parametrize(("direction", "sign"), [("maximize", 1), ("minimize", -1)])
def test_a_diverged_trial_counts_as_the_worst(direction, sign):
    def score(params):
        return None if params["rate"] > 0.15 else sign * (0.9 - 0.2 * params["decay"] ** 3)

    study = random_search({"rate": RATE, "decay": UNIT}, score, 16, direction=direction)
    scored = [trial.value for trial in study.trials if trial.values]
    filled = optuna.create_study(direction=direction)
    for trial in study.trials:
        trial.value = trial.value or sign * min(sign * value for value in scored)
        trial.state = TrialState.COMPLETE
        filled.add_trial(trial)
    assert estimated(study) == pytest.approx(estimated(filled))
    _, shares, remark = importance.format_importances(study, "score")
    assert float(re.search(r"rate (0.\d+)", shares)[1]) > 0.3, "no completed trial depends on it"
    assert remark == f"  ({16 - len(scored)} failed or diverged trials counted as the worst)"


def test_trials_that_fail_at_random_give_noise_no_importances():
    rng = np.random.default_rng(0)

    def score(_):
        return None if rng.random() < 0.3 else 0.5

    searches = [random_search({"a": UNIT, "b": UNIT}, score, 16, seed) for seed in range(10)]
    assert sum(bool(importance.shown_shares(study)) for study in searches) <= 1


@pytest.mark.parametrize("selector", ["merge.name", "merge"])
def test_a_components_setting_is_assessed_on_its_trials(selector):
    def score(params):
        if params[selector] == "mean":
            del params["merge.epsilon"]
            return 0.6
        return 0.6 - 0.2 * (np.log10(params["merge.epsilon"]) + 1)

    space = {selector: CategoricalDistribution(["mean", "ot"]), "merge.epsilon": RATE, "idle": UNIT}
    study = random_search(space, score, 40)
    _, (name, num_trials, shares) = importance.importances(study)
    assert name == f"{selector}=ot"
    assert num_trials == sum("merge.epsilon" in trial.params for trial in study.trials)
    assert shares == pytest.approx({"merge.epsilon": 1, "idle": 0}, abs=0.02)
    _, of_all, of_component = importance.format_importances(study, "score")
    assert of_all.startswith("  all: withheld")
    assert of_component.startswith(f"  {selector}=ot: merge.epsilon 1.00, idle 0.00 (")
    few = optuna.create_study(direction="maximize")
    few.add_trials(sorted(study.trials, key=lambda trial: len(trial.params))[: 42 - num_trials])
    line = importance.format_importances(few, "score")[-1]
    assert line.endswith("ot: cannot be estimated from 2 trials; no share for merge.epsilon")


@pytest.mark.slow
def test_the_shares_are_withheld_on_a_ridge():
    def score(params):
        return 0.5 + 0.35 * np.exp(-((np.log10(params["a"] * params["b"]) + 2) ** 2) / 0.3)

    for seed in range(3):
        study = random_search({"a": RATE, "b": RATE, "idle": UNIT}, score, 40, seed)
        _, line = importance.format_importances(study, "score")
        assert re.fullmatch(r"  all: withheld, because the main effects explain \d+ % .*", line)
    assert "bar" not in {figure.data[0].type for figure in study_figures(study, study, 0)}


def test_the_explained_variance_is_that_of_refits_without_each_trial():
    rng = np.random.default_rng(0)
    values = rng.random(12)
    scores = np.sin(4 * values) + 0.3 * rng.normal(size=12)
    features = main_effects.features(values, UNIT)
    errors = [
        scores - cross_val_predict(Ridge(penalty), features.tried, scores, cv=LeaveOneOut())
        for penalty in main_effects._PENALTIES
    ]
    expected = 1 - np.square(errors).mean(axis=1).min() / scores.var()
    assert main_effects.shares({"x": features}, scores).explained == pytest.approx(expected)
