"""Hyperparameter importance by Optuna's fANOVA, as text and as a figure.

An importance is the fraction of the metric's variance across trials that a hyperparameter explains.
Method-specific hyperparameters are assessed on that method's trials only.
"""

from __future__ import annotations

import warnings
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import optuna

if TYPE_CHECKING:
    from plotly.graph_objects import Figure

MIN_TRIALS = 4
"""Minimum number of completed trials for estimating importances."""


def evaluator() -> optuna.importance.FanovaImportanceEvaluator:
    """Return a seeded fANOVA evaluator. Optuna's default evaluator varies between versions."""
    return optuna.importance.FanovaImportanceEvaluator(seed=0)


def draw(study: optuna.Study) -> Figure:
    """Plot a study's hyperparameter importances with Optuna.

    Optuna raises a RuntimeError or ValueError if there are too few trials.
    """
    figure = optuna.visualization.plot_param_importances(study, evaluator=evaluator())
    return figure.update_layout(title="Importances (fANOVA)")


def importances(study: optuna.Study) -> Iterator[tuple[str, int, dict[str, float]]]:
    """Yield (method, number of trials, importance by hyperparameter in descending order).

    The first item has the method "" and covers the hyperparameters that all trials share. The
    importances are empty if there are too few completed trials or all have the same value.
    """
    trials = study.get_trials(states=[optuna.trial.TrialState.COMPLETE])
    yield "", len(trials), _estimate(study, trials)
    # If the search also chooses the method, each trial has it as the hyperparameter "method".
    for method in dict.fromkeys(trial.params.get("method") for trial in trials):
        if method is not None:
            of_method = [trial for trial in trials if trial.params["method"] == method]
            yield method, len(of_method), _estimate(study, of_method)


def _estimate(study: optuna.Study, trials: Sequence[optuna.trial.FrozenTrial]) -> dict[str, float]:
    """Return the importance of each hyperparameter in `trials`, or {} if it cannot be estimated."""
    if len(trials) < MIN_TRIALS or len({trial.value for trial in trials}) == 1:
        return {}
    subset = optuna.create_study(direction=study.direction)
    subset.add_trials(trials)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Optuna warns about constant hyperparameters.
        fractions = optuna.importance.get_param_importances(subset, evaluator=evaluator())
    has_one_method = len({trial.params.get("method") for trial in trials}) == 1
    if has_one_method:  # The choice of method then explains no variance.
        fractions.pop("method", None)
    return fractions


def format_importances(study: optuna.Study, metric: str) -> list[str]:
    """Format a study's hyperparameter importances as a heading and one line per method.

    The hyperparameters that all trials share get the line "all". The result is empty if there would
    be only the heading.
    """
    lines = []
    for method, count, importance in importances(study):
        if importance:
            fractions = ", ".join(f"{key} {value:.2f}" for key, value in importance.items())
            lines.append(f"  {method or 'all'}: {fractions}")
        elif method:  # Without an estimate, only the line "all" is left out.
            plural = "s" if count != 1 else ""
            lines.append(f"  {method}: cannot be estimated from {count} trial{plural}")
    if not lines:
        return []
    return [f"hyperparameter importance for {metric} (fANOVA, fraction of variance):", *lines]
