"""Hyperparameter importance by functional ANOVA (fANOVA), as text and as a figure.

An importance is the fraction of the metric's variance across trials that a hyperparameter explains.
Each hyperparameter is weighted as the search samples it, so a logarithmic range gives every decade
the same weight. Method-specific hyperparameters are assessed on that method's trials only.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import optuna
from optuna.distributions import BaseDistribution

from fedscale.report._notes._experiment import counted
from fedscale.report._search import main_effects, signal
from fedscale.report.differences import ERROR, MIN_SEEDS

if TYPE_CHECKING:
    from plotly.graph_objects import Figure

_NO_SIGNAL = "the differences between the trials could be noise"
MIN_TRIALS = 4
"""Minimum number of completed trials for estimating importances."""


def evaluator() -> optuna.importance.FanovaImportanceEvaluator:
    """Return Optuna's own fANOVA evaluator, seeded. Its results differ from `importances`."""
    return optuna.importance.FanovaImportanceEvaluator(seed=0)


class _CachedEvaluator(optuna.importance.BaseImportanceEvaluator):
    """Gives Optuna's plot the importances that the summary prints."""

    def evaluate(
        self, study: optuna.Study, params: list[str] | None = None, *, target: object = None
    ) -> dict[str, float]:
        return _fanova(_Trials.of(_by_method(study)[""]))


class _Trials(NamedTuple):
    """All that the importances depend on. Equal trials of different studies give an equal key."""

    settings: tuple[tuple[tuple[str, BaseDistribution, object], ...], ...]
    values: tuple[float | None, ...]

    @classmethod
    def of(cls, trials: Sequence[optuna.trial.FrozenTrial]) -> _Trials:
        trials = [trial for trial in trials if math.isfinite(trial.value or 0)]
        settings = tuple(
            tuple((key, trial.distributions[key], value) for key, value in trial.params.items())
            for trial in trials
        )
        return cls(settings, tuple(trial.value for trial in trials))


@lru_cache(maxsize=64)
def _fanova(trials: _Trials) -> dict[str, float]:
    """Return the importances once for the summary, the figure and the HTML report."""
    values_by_range: dict[tuple[str, BaseDistribution], list[object]] = {}
    for settings in trials.settings:
        for key, distribution, value in settings:
            values_by_range.setdefault((key, distribution), []).append(value)
    shared = {
        key: main_effects.features(values, distribution)
        for (key, distribution), values in values_by_range.items()
        if len(values) == len(trials.values)
    }
    return main_effects.shares(shared, np.array(trials.values, float))


def draw(study: optuna.Study) -> Figure:
    """Plot a study's hyperparameter importances with Optuna.

    Optuna raises a RuntimeError or ValueError if there are too few trials.
    """
    figure = optuna.visualization.plot_param_importances(study, evaluator=_CachedEvaluator())
    return figure.update_layout(title="Importances (fANOVA)")


def importances(study: optuna.Study) -> Iterator[tuple[str, int, dict[str, float]]]:
    """Yield (method, number of trials, importance by hyperparameter in descending order).

    The first item has the method "" and covers the hyperparameters that all trials share. The
    importances are empty if there are too few completed trials or all have the same value.
    """
    for method, trials in _by_method(study).items():
        yield method, len(trials), _estimate(trials)


def _by_method(study: optuna.Study) -> dict[str, list[optuna.trial.FrozenTrial]]:
    """Return all completed trials under "", and those of each method if the search chooses it."""
    trials = study.get_trials(deepcopy=False, states=[optuna.trial.TrialState.COMPLETE])
    groups = {"": trials}
    for trial in trials:
        if "method" in trial.params:
            groups.setdefault(trial.params["method"], []).append(trial)
    return groups


def _with_signal(study: optuna.Study) -> set[str]:
    """Return the groups of `_by_method` whose trials differ by more than noise."""
    groups = _by_method(study)
    tested = [method for method, trials in groups.items() if len(trials) >= MIN_TRIALS]
    return {method for method in tested if signal.p_value(groups[method]) < ERROR / len(tested)}


def _estimate(trials: Sequence[optuna.trial.FrozenTrial]) -> dict[str, float]:
    """Return the importance of each hyperparameter in `trials`, or {} if it cannot be estimated."""
    if len(trials) < MIN_TRIALS or len({trial.value for trial in trials}) == 1:
        return {}
    fractions = dict(_fanova(_Trials.of(trials)))
    has_one_method = len({trial.params.get("method") for trial in trials}) == 1
    if has_one_method:  # The choice of method then explains no variance.
        fractions.pop("method", None)
    return fractions


def format_importances(study: optuna.Study, metric: str) -> list[str]:
    """Format a study's hyperparameter importances as a heading and one line per method.

    The hyperparameters that all trials share get the line "all". If no trials differ by more than
    noise, a single line says so. The result is empty if there are too few trials.
    """
    groups = _by_method(study)
    if len(groups[""]) < MIN_TRIALS:
        return []
    with_signal = _with_signal(study)
    if not with_signal:
        return [f"no importances: {_NO_SIGNAL}; add seeds"]
    lines = [f"importances for {metric} (fANOVA):"]
    for method, trials in groups.items():
        if method in with_signal:
            fractions = _estimate(trials).items()
            text = ", ".join(f"{key} {value:.2f}" for key, value in fractions)
        elif len(trials) < MIN_TRIALS:
            text = f"cannot be estimated from {counted(len(trials), 'trial')}"
        else:
            text = _NO_SIGNAL
        lines.append(f"  {method or 'all'}: {text}")
    if 0 < len(groups[""][0].user_attrs.get("scores", ())) < MIN_SEEDS:
        lines.append(f"  (uncertain with fewer than {MIN_SEEDS} seeds)")
    return lines
