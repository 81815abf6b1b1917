"""Divide a search's trials into the groups on which its settings are assessed."""

from __future__ import annotations

import math
from collections.abc import Sequence
from copy import copy
from typing import NamedTuple

import optuna
from optuna.distributions import CategoricalDistribution
from optuna.study import StudyDirection
from optuna.trial import FrozenTrial, TrialState

from fedscale.core.keys import selector_key

ALL = ""
"""The name of the group of all trials."""


class TrialGroup(NamedTuple):
    """Trials that have the same settings."""

    completed: list[FrozenTrial]
    lost: list[FrozenTrial]
    """Copies of the failed or diverged trials, with the value of the study's worst trial."""
    own_keys: list[str]
    """For the trials of a component, its settings that the other trials lack."""

    @property
    def trials(self) -> list[FrozenTrial]:
        """The completed trials, followed by the lost ones."""
        return self.completed + self.lost


def groups(study: optuna.Study) -> dict[str, TrialGroup]:
    """Return all trials, those of each searched method, and those of each component with settings.

    A component's group has a name such as "merge.name=ot". Pruned trials are left out, because
    their scores come from earlier rounds.
    """
    ended = study.get_trials(deepcopy=False, states=[TrialState.COMPLETE, TrialState.FAIL])
    ended = [trial for trial in ended if trial.params]  # It may have failed before drawing them.
    found = {ALL: TrialGroup([], [], [])}
    values = [trial.value for trial in ended if _has_score(trial) and trial.value is not None]
    if not values:
        return found
    worst = min(values) if study.direction == StudyDirection.MAXIMIZE else max(values)
    shared_keys = set.intersection(*(set(trial.params) for trial in ended))
    for trial in ended:
        methods = [trial.params["method"]] if "method" in trial.params else []
        components = _components(trial, [key for key in trial.params if key not in shared_keys])
        for name in [ALL, *methods, *components]:
            group = found.setdefault(name, TrialGroup([], [], components.get(name, [])))
            if _has_score(trial):
                group.completed.append(trial)
            else:
                group.lost.append(_with_value(trial, worst))
    return found


def _has_score(trial: FrozenTrial) -> bool:
    return trial.state == TrialState.COMPLETE and all(map(math.isfinite, trial.values))


def is_fixed_choice(key: str, trials: Sequence[FrozenTrial]) -> bool:
    """Return whether `key` selects a method or component, and all trials have the same one."""
    is_choice = isinstance(trials[0].distributions[key], CategoricalDistribution)
    is_fixed = len({trial.params[key] for trial in trials}) == 1
    return key in _selectors(key) and is_choice and is_fixed


def _selectors(key: str) -> tuple[str, str]:
    """Return the keys that can choose the component of a setting, as "merge" and "merge.name"."""
    slot = key.partition(".")[0]
    return slot, selector_key(slot)


def _components(trial: FrozenTrial, keys: Sequence[str]) -> dict[str, list[str]]:
    """Return those of `keys` that belong to a component which the search chose, by its name."""
    by_component: dict[str, list[str]] = {}
    for key in keys:
        for selector in _selectors(key):
            if selector != key and selector in trial.params:
                by_component.setdefault(f"{selector}={trial.params[selector]}", []).append(key)
    return by_component


def _with_value(trial: FrozenTrial, value: float) -> FrozenTrial:
    changed = copy(trial)
    changed.value = value
    return changed
