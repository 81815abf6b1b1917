"""Plot a search: the best score so far, and the trials' scores against each setting."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
import optuna
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.ticker import MaxNLocator, NullFormatter
from optuna.distributions import CategoricalDistribution, IntDistribution
from optuna.trial import FrozenTrial, TrialState

from fedscale.report import tables
from fedscale.report.escaping import plot_text
from fedscale.report.figures import legends
from fedscale.report.figures.axes import set_integer_axis
from fedscale.report.figures.canvas import COLORS, PageFigure, add_legend
from fedscale.report.figures.lines import GREYS
from fedscale.report.figures.panel_grid import panel_grid
from fedscale.report.figures.titles import describe
from fedscale.report.page import SCREEN, Page
from fedscale.report.search import importance
from fedscale.report.values import objective, rank, scores
from fedscale.report.values.finals import final_values

_HISTORY_LINES = 13
_UNSCORED = {TrialState.PRUNED: ("pruned", "|"), TrialState.FAIL: ("failed or diverged", "x")}


def search_figure(
    study: optuna.Study, rounds: pd.DataFrame, runs: pd.DataFrame, page: Page = SCREEN
) -> PageFigure:
    """Draw a study's first objective, or raise ValueError if no trial has completed."""
    if len(study.directions) > 1:
        study = _with_first_objective(study)
    trials = study.get_trials(deepcopy=False)
    done = [trial for trial in trials if trial.state == TrialState.COMPLETE]
    if not done:
        raise ValueError("no trial of the search has completed; see the runs table's reasons")
    own_ids = {run_id for trial in trials for run_id in trial.user_attrs["run_ids"]}
    own_runs = runs[runs["run_id"].isin(own_ids)]
    metric = study.user_attrs["metric"]
    factor = 100.0 if scores.is_percent(metric) else 1.0
    label = _score_label(metric, own_runs)
    spaces = {key: space for trial in trials for key, space in trial.distributions.items()}
    caption = "Each point is a trial's mean over its seeds; faint dots are single runs. "
    caption += importance.sentence(study, metric)
    panels = panel_grid(describe(own_runs), page, [_HISTORY_LINES], len(spaces), label, caption)

    (history,) = panels.overview
    sign = 1 if study.direction == optuna.study.StudyDirection.MAXIMIZE else -1
    best = done[rank.best_first(sign * pd.Series([trial.value for trial in done]))[0]]
    numbers = {trial.number: trial.user_attrs["trial"] for trial in trials}
    _draw_trials(history, trials, numbers, best, factor)
    better = np.maximum if sign > 0 else np.minimum
    values = factor * better.accumulate(np.array([trial.value for trial in done]))
    x = [numbers[trial.number] for trial in done]
    history.step(x, values, where="post", color=COLORS[1], label="best so far")
    for index, (name, mean) in enumerate(_references(rounds, runs, own_runs, metric).items()):
        color = GREYS[index % len(GREYS)]
        history.axhline(factor * mean, color=color, linestyle="--", label=legends.name(str(name)))
    set_integer_axis(history, "trial")
    history.set_ylabel(plot_text(label))
    add_legend(history, history, loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)

    for axes, (key, space) in zip(panels.settings, spaces.items(), strict=True):
        places = {trial.number: trial.params[key] for trial in trials if key in trial.params}
        if isinstance(space, CategoricalDistribution):
            places = {number: space.choices.index(value) for number, value in places.items()}
        _draw_trials(axes, trials, places, best, factor)
        _set_setting_axis(axes, key, space)
    return panels.figure


def _with_first_objective(study: optuna.Study) -> optuna.Study:
    single = optuna.create_study(direction=study.directions[0])
    single.set_user_attr("metric", study.user_attrs["metric"])
    for trial in study.trials:
        trial.values = trial.values and trial.values[:1]
        single.add_trial(trial)
    return single


def _score_label(metric: str, runs: pd.DataFrame) -> str:
    score = scores.primary_metrics(runs)[0]
    if metric == score.mean:
        return f"{scores.split_name(runs)} {score.label}"
    unit = " (%)" if scores.is_percent(metric) else ""
    return objective.column_title(metric, score.name, score.title) + unit


def _references(
    rounds: pd.DataFrame, runs: pd.DataFrame, own_runs: pd.DataFrame, metric: str
) -> dict[Any, float]:
    """Return the mean of each reference that has completed the trials' seeds on their data."""
    references = runs[runs["label"] != ""]
    for key in runs.filter(["seed", "rounds", "data.name", "data.validation"]):
        references = references[references[key].isin(own_runs[key])]
    if references.empty or metric not in rounds:
        return {}
    finals = final_values(rounds, [metric])[metric]
    by_name = references["run_id"].map(finals).groupby(tables.run_names(references))
    num_seeds = own_runs["seed"].nunique()
    return by_name.mean()[by_name.count().eq(num_seeds) & by_name.size().eq(num_seeds)].to_dict()


def _draw_trials(
    axes: Axes,
    trials: Sequence[FrozenTrial],
    places: dict[int, float],
    best: FrozenTrial,
    factor: float,
) -> None:
    """Draw the trials that have an x coordinate in `places`, which is by trial number."""
    shown = [trial for trial in trials if trial.number in places]
    done = [trial for trial in shown if trial.state == TrialState.COMPLETE]
    means = [(places[trial.number], trial.value) for trial in done]
    single_runs = [
        (places[trial.number], score)
        for trial in done
        for score in trial.user_attrs.get("scores", {}).values()
    ]

    def plot(points: Sequence[tuple[float, float | None]], marker: str, **style: Any) -> None:
        x, y = np.array(points, float).reshape(-1, 2).T
        axes.plot(x, factor * y, marker, **style)

    plot(single_runs, ".", color=COLORS[0], alpha=0.25, markeredgewidth=0)
    plot(means, "o", color=COLORS[0], markersize=4, label="trial")
    if best.number in places:
        point = (places[best.number], best.value)
        plot([point], "*", color=COLORS[1], markersize=12, label="best trial")
    for state, (label, marker) in _UNSCORED.items():  # These trials stand on the x axis.
        if x := [places[trial.number] for trial in shown if trial.state == state]:
            on_axis = axes.get_xaxis_transform()
            axes.plot(x, [0.02] * len(x), marker, color="black", transform=on_axis, label=label)


def _set_setting_axis(axes: Axes, key: str, space: optuna.distributions.BaseDistribution) -> None:
    axes.set_xlabel(plot_text(legends.name(key)))
    if isinstance(space, CategoricalDistribution):
        names = [plot_text(tables.method_title(choice)) for choice in space.choices]
        axes.set_xticks(range(len(names)), names, rotation=25 if len(names) > 3 else 0)
        axes.set_xlim(-0.5, len(names) - 0.5)
    elif getattr(space, "log", False):
        axes.set_xscale("log")
        low, high = axes.get_xlim()
        if high > 10 * low:
            axes.xaxis.set_minor_formatter(NullFormatter())
        axes.tick_params(axis="x", which="minor", labelsize="x-small", rotation=45)
    elif isinstance(space, IntDistribution):
        axes.xaxis.set_major_locator(MaxNLocator("auto", integer=True))
