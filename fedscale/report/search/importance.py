"""The importances of a search's hyperparameters, as text and as a figure.

An importance is a hyperparameter's share of the variance of all main effects. Each hyperparameter
is weighted as the search samples it, so a logarithmic range gives every decade the same weight.
Those of one method or component are assessed on its trials only. A failed or diverged trial counts
as the worst completed one.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from functools import lru_cache
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import optuna
from optuna.distributions import BaseDistribution
from optuna.trial import FrozenTrial, TrialState

from fedscale.report.notes.experiment import counted
from fedscale.report.search import main_effects, signal, trial_groups
from fedscale.report.search.main_effects import MainEffects
from fedscale.report.search.trial_groups import ALL, TrialGroup
from fedscale.report.values.differences import ERROR, MIN_SEEDS

if TYPE_CHECKING:
    from plotly.graph_objects import Figure

_NO_SIGNAL = "the differences between the trials could be noise"
MIN_TRIALS = 4
"""Minimum number of trials for estimating importances."""
_MIN_EXPLAINED = 0.3
"""The shares are withheld if the main effects explain less of the held-out trials' variance."""


class _CachedEvaluator(optuna.importance.BaseImportanceEvaluator):
    """Gives Optuna's plot the importances that the summary prints."""

    def evaluate(
        self, study: optuna.Study, params: list[str] | None = None, *, target: object = None
    ) -> dict[str, float]:
        return _estimate(trial_groups.groups(study)[ALL]).shares


class _Trials(NamedTuple):
    """All that the importances depend on. Equal trials of different studies give an equal key."""

    settings: tuple[tuple[tuple[str, BaseDistribution, object], ...], ...]
    values: tuple[float | None, ...]

    @classmethod
    def of(cls, trials: Sequence[FrozenTrial]) -> _Trials:
        settings = tuple(
            tuple((key, trial.distributions[key], value) for key, value in trial.params.items())
            for trial in trials
        )
        return cls(settings, tuple(trial.value for trial in trials))


@lru_cache(maxsize=64)
def _fit(trials: _Trials) -> MainEffects:
    """Fit the main effects once for the summary, the figure and the HTML report."""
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
    explained = _explained_text(_estimate(trial_groups.groups(study)[ALL]))
    return figure.update_layout(
        title={"text": "Importances (main effects)", "subtitle": {"text": f"They {explained}."}},
        xaxis_title="share of the main effects",
    )


def importances(study: optuna.Study) -> Iterator[tuple[str, int, dict[str, float]]]:
    """Yield (method or component, number of trials, importance by hyperparameter, descending).

    The first item has the name "" and covers the hyperparameters that all trials share. The
    importances are empty if there are too few trials or all have the same value. They include
    those that `format_importances` withholds as unreliable.
    """
    for name, group in trial_groups.groups(study).items():
        yield name, len(group.trials), _estimate(group).shares


def _estimate(group: TrialGroup) -> MainEffects:
    """Return the main effects in a group, which have no shares if they cannot be estimated."""
    trials = group.trials
    if len(trials) < MIN_TRIALS or len({trial.value for trial in trials}) == 1:
        return MainEffects({}, 0.0)
    shares, explained = _fit(_Trials.of(trials))
    # The choice of the group's own method or component explains no variance.
    constant = [key for key in shares if trial_groups.is_fixed_choice(key, trials)]
    return MainEffects({key: shares[key] for key in shares if key not in constant}, explained)


def _reasons_to_withhold(groups: dict[str, TrialGroup]) -> dict[str, str]:
    """Return why each group's importances are not shown, or "" if they are."""
    num_tested = sum(len(group.trials) >= MIN_TRIALS for group in groups.values())

    def reason(group: TrialGroup) -> str:
        if len(group.trials) < MIN_TRIALS:
            return f"cannot be estimated from {counted(len(group.trials), 'trial')}"
        if signal.p_value(group.completed, group.lost) >= ERROR / num_tested:
            return _NO_SIGNAL
        effects = _estimate(group)
        if effects.explained < _MIN_EXPLAINED:
            return f"withheld, because the main effects {_explained_text(effects)}"
        return ""

    return {name: reason(group) for name, group in groups.items()}


def _explained_text(effects: MainEffects) -> str:
    percent = int(100 * effects.explained)  # Rounding up could reach the threshold.
    return f"explain {percent} % of the variance of held-out trials"


def shown_shares(study: optuna.Study) -> dict[str, float]:
    """Return the importances of the settings that all trials share, or {} if they are withheld."""
    groups = trial_groups.groups(study)
    return {} if _reasons_to_withhold(groups)[ALL] else _estimate(groups[ALL]).shares


def format_importances(study: optuna.Study, metric: str) -> list[str]:
    """Format a study's importances as a heading and one line per method or component.

    The hyperparameters that all trials share get the line "all". If no trials differ by more than
    noise, a single line says so. The result is empty if there are too few trials.
    """
    groups = trial_groups.groups(study)
    if len(groups[ALL].trials) < MIN_TRIALS:
        return []
    reasons = _reasons_to_withhold(groups)
    tested = [name for name, group in groups.items() if len(group.trials) >= MIN_TRIALS]
    if all(reasons[name] == _NO_SIGNAL for name in tested):
        return [f"no importances: {_NO_SIGNAL}; add seeds"]
    lines = [f"importances for {metric} (main effects):"]
    for name, group in groups.items():
        lines.append(f"  {name or 'all'}: {_group_text(group, reasons[name])}")
    if remarks := _remarks(study, groups[ALL]):
        lines.append(f"  ({'; '.join(remarks)})")
    return lines


def sentence(study: optuna.Study, metric: str) -> str:
    """Return the lines of `format_importances` as one sentence for a caption, or ""."""
    lines = [line.strip() for line in format_importances(study, metric)]
    parts = [line[1:-1] if line.startswith("(") else line for line in lines]
    text = "; ".join(parts).replace(":;", ",")
    return text and f"{text[0].upper()}{text[1:]}."


def _group_text(group: TrialGroup, reason_to_withhold: str) -> str:
    if reason_to_withhold and group.own_keys:
        return f"{reason_to_withhold}; no share for {', '.join(group.own_keys)}"
    if reason_to_withhold:
        return reason_to_withhold
    effects = _estimate(group)
    shares = ", ".join(f"{key} {share:.2f}" for key, share in effects.shares.items())
    return f"{shares} (these {_explained_text(effects)})"


def _remarks(study: optuna.Study, all_trials: TrialGroup) -> list[str]:
    """Say how the trials without a final score count, and whether there are too few seeds."""
    remarks = []
    if num_lost := len(all_trials.lost):
        remarks.append(f"{counted(num_lost, 'failed or diverged trial')} counted as the worst")
    if num_pruned := len(study.get_trials(deepcopy=False, states=[TrialState.PRUNED])):
        remarks.append(f"{counted(num_pruned, 'pruned trial')} left out")
    num_seeds = max(len(trial.user_attrs.get("scores", ())) for trial in all_trials.trials)
    if 0 < num_seeds < MIN_SEEDS:
        remarks.append(f"uncertain with fewer than {MIN_SEEDS} seeds")
    return remarks
