"""Optuna's plots of a hyperparameter search, for the HTML report and the Optuna dashboard."""

from __future__ import annotations

import math
import warnings
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from html import escape
from itertools import combinations
from typing import TYPE_CHECKING, Any

from fedscale.records import _trials, files, journal, reading
from fedscale.report import _scales, _steps, legends, scores
from fedscale.report._search import tuned
from fedscale.report._search.study import has_several_settings, latest, load_study

if TYPE_CHECKING:
    import optuna
    from plotly.graph_objects import Figure

MAX_CONTOUR_PARAMETERS = 4
"""Maximum number of hyperparameters whose pairs get a contour plot."""
_MAX_CONTOUR_TRIALS = 100
"""A contour plot has a cell for each pair of trials, so larger searches get scatter plots."""
_GREY = "#8a9099"
_BUTTONS = [["toImage", "zoom2d", "pan2d", "resetScale2d"]]
"""Plotly's default toolbar has a button that uploads the chart."""


def html(results: files.Place, names: Sequence[str]) -> str:
    """Return self-contained HTML with Optuna's plots of each sweep's hyperparameter search."""
    sections = _sections(results, names)
    return sections and _plotly_script() + sections


def _plotly_script() -> str:
    from plotly.offline import get_plotlyjs

    return f"<script>{get_plotlyjs()}</script>"


def _sections(results: files.Place, names: Sequence[str]) -> str:
    sections = []
    for name in dict.fromkeys(names):
        folder = files.join(results, name)
        if journal.read(folder):  # Only a sweep that ran a search has a journal.
            sections += _scales.each(folder, partial(_section_of_scale, folder, name))
    for name in dict.fromkeys(name.removesuffix(_trials.VALIDATION) for name in names):
        sections += _tuning_section(results, name)
    return "".join(sections)


def _section_of_scale(folder: str, name: str) -> list[str]:
    run_ids = _scales.load(folder, "runs")["run_id"].tolist() if _scales.name() else None
    study = latest(folder, run_ids)
    return [_section(_scales.titled(name), study)] if study else []


def _section(name: str, study: optuna.Study) -> str:
    title = f"Hyperparameter search: {len(study.trials)} trials"
    return (
        f'<section data-search="{escape(name)}" hidden><h2>{title}</h2>{_charts(study)}</section>'
    )


def _tuning_section(results: files.Place, name: str) -> list[str]:
    """Return the plots of each search of `--tune`, which the page draws once they are opened."""
    folder = files.join(results, name)
    trials_folder = files.join(results, name + _trials.VALIDATION)
    if not _trials.has_searches(trials_folder):
        return []
    with legends.use_legend(folder, reading.load(trials_folder, "runs")):
        studies = [*tuned.titled_studies(results, name)]
    parts: list[str] = []
    _steps.announce("plotting the searches", sum(len(study.trials) for _, study in studies))
    for title, study in studies:
        parts.append(
            f"<details{'' if parts else ' open'}><summary>{escape(title)}</summary>"
            f"<template>{_charts(study)}</template></details>"
        )
    heading = "<h2>Tuning: the trials on validation data</h2>"
    return [f'<section data-tuned="{escape(name)}" hidden>{heading}{"".join(parts)}</section>']


def _charts(study: optuna.Study) -> str:
    from plotly.io import to_html

    config = {"responsive": True, "displaylogo": False, "modeBarButtons": _BUTTONS}
    figures = "".join(
        f"<figure>{to_html(figure, config, include_plotlyjs=False, full_html=False)}</figure>"
        for figure in _figures(study, _as_in_tables(study))
    )
    return f'<div class="charts">{figures}</div>'


def _shown_choices(choices: Sequence[Any]) -> list[Any]:
    """Return a setting's choices for Plotly, which sorts text by letter and interprets its HTML."""
    with suppress(TypeError, ValueError):  # The command line's choices are text, even numbers.
        numbers = [float(choice) for choice in choices if isinstance(choice, str)]
        if len({*filter(math.isfinite, numbers)}) == len(choices):
            return [int(number) if number.is_integer() else number for number in numbers]
    return [escape(each, quote=False) if isinstance(each, str) else each for each in choices]


def _as_in_tables(study: optuna.Study) -> optuna.Study:
    """Copy a study with the tables' trial numbers and units, and with text that Plotly keeps."""
    import optuna
    from optuna.distributions import CategoricalDistribution
    from optuna.trial import TrialState, create_trial

    metric = study.user_attrs["metric"]
    is_percent = len(study.directions) == 1 and scores.is_percent(metric)
    factor = 100 if is_percent else 1
    shown = optuna.create_study(directions=study.directions)
    shown.set_user_attr("label", escape(metric, quote=False) + (" (%)" if is_percent else ""))
    # Optuna counts from 0, so failed trials, which no plot shows, fill the unused numbers.
    by_number = {trial.user_attrs["trial"]: trial for trial in study.get_trials(deepcopy=False)}
    unused = create_trial(state=TrialState.FAIL)
    for number in range(max(by_number) + 1):
        trial = by_number.get(number, unused)
        params = dict(trial.params)
        spaces = dict(trial.distributions)
        for key, space in trial.distributions.items():
            if isinstance(space, CategoricalDistribution):
                choices = _shown_choices(space.choices)
                params[key] = choices[int(space.to_internal_repr(params[key]))]
                spaces[key] = CategoricalDistribution(choices)
        steps = trial.intermediate_values.items()
        copy = create_trial(
            state=trial.state,
            values=trial.values and [factor * value for value in trial.values],
            params=params,
            distributions=spaces,
            intermediate_values={step: factor * value for step, value in steps},
        )
        shown.add_trial(copy)
    return shown


def figures_of(study: optuna.Study) -> list[Figure]:
    """Return the history, importance, parallel-coordinate, contour and pruning plots of a study."""
    return _figures(study, study)


def _figures(study: optuna.Study, shown: optuna.Study) -> list[Figure]:
    """Plot the trials of `shown`, and the importances of the `study` that it is a copy of."""
    import optuna
    from optuna import visualization as draw

    from fedscale.report import importance

    done = study.get_trials(deepcopy=False, states=[optuna.trial.TrialState.COMPLETE])
    if not done:
        return []
    # Some hyperparameters belong to one method, so only those of all trials can be plotted
    # together.
    shared = [key for key in done[0].params if all(key in trial.params for trial in done)]
    label = shown.user_attrs.get("label", "Objective Value")
    plots: list[Callable[[], Figure]] = [
        partial(draw.plot_optimization_history, shown, target_name=label),
        partial(draw.plot_parallel_coordinate, shown, shared, target_name=label),
    ]
    if not has_several_settings(study):  # Its importance would be 1.
        plots.insert(1, partial(draw.plot_slice, shown, target_name=label))
    elif len(study.directions) == 1 and "" in importance._with_signal(study):
        plots.insert(1, partial(importance.draw, study))
        fractions = importance._estimate(done)
        shared = sorted(shared, key=lambda key: -fractions.get(key, 0))
    # Optuna's matrix of all pairs would be too small to read.
    pairs = combinations(shared[:MAX_CONTOUR_PARAMETERS], 2)
    plot_pair = _plot_contour if len(done) <= _MAX_CONTOUR_TRIALS else _plot_rank
    plots += [partial(plot_pair, shown, [*pair], target_name=label) for pair in pairs]
    if any(trial.intermediate_values for trial in study.get_trials(deepcopy=False)):
        plots.append(partial(draw.plot_intermediate_values, shown))
    if len(study.directions) > 1:  # The other plots need a single objective.
        names = study.user_attrs.get("objectives")
        plots = [partial(draw.plot_pareto_front, shown, target_names=names)]
    figures = []
    for plot in plots:
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")
            try:
                figure = plot()
            except (RuntimeError, ValueError):  # There are too few trials for this plot.
                continue
        _apply_page_style(figure)
        figures.append(figure)
    return figures


def _plot_contour(study: optuna.Study, params: list[str], target_name: str) -> Figure:
    """Plot two settings, with named choices in their declared order instead of by letter."""
    from optuna.distributions import CategoricalDistribution
    from optuna.visualization import plot_contour

    figure = plot_contour(study, params, target_name=target_name)
    spaces = {key: space for trial in study.trials for key, space in trial.distributions.items()}
    for axis in (figure.layout.xaxis, figure.layout.yaxis):
        space = spaces.get(axis.title.text)
        if axis.type == "category" and isinstance(space, CategoricalDistribution):
            tried = {trial.params.get(axis.title.text) for trial in study.trials if trial.values}
            names = [str(choice) for choice in space.choices if choice in tried]
            axis.update(categoryorder="array", categoryarray=names, range=None)
    return figure


def _plot_rank(study: optuna.Study, params: list[str], target_name: str) -> Figure:
    """Plot two settings. Hover texts with all the others would take a quarter of the page."""
    from optuna.visualization import plot_rank

    figure = plot_rank(study, params, target_name=target_name)
    points = figure.data[0]
    lines_by_trial = (text.split("<br>") for text in points.hovertext)
    texts = [f"{lines[0]}<br>{lines[-1]}" for lines in lines_by_trial]
    points.update(hovertext=texts, hovertemplate="%{hovertext}<br>(%{x}, %{y})<extra></extra>")
    return figure


def _apply_page_style(figure: Figure) -> None:
    """Make a plot transparent with grey text, which suits both the light and the dark page."""
    figure.update_layout(
        template="none",
        height=410,
        font_color=_GREY,
        margin={"l": 60, "r": 20, "t": 100, "b": 50},
        # The title stands below Plotly's toolbar.
        title={"y": 1, "yref": "container", "yanchor": "top", "pad": {"t": 36}},
        paper_bgcolor="rgba(0,0,0,0)",
        plot_bgcolor="rgba(0,0,0,0)",
    )
    figure.update_traces(colorbar_title_side="right", selector={"type": "contour"})
    figure.update_annotations(font_color=_GREY)  # the ticks of the parallel coordinates
    for update_axes in (figure.update_xaxes, figure.update_yaxes):
        update_axes(gridcolor="rgba(138,144,153,0.3)", automargin=True)


def dashboard(place: files.Place, port: int) -> None:
    """Serve Optuna's dashboard for a sweep's hyperparameter search on localhost until interrupted.

    Raises:
        StoreError: there is no search, or its journal cannot be read.
    """
    import optuna
    from optuna_dashboard import run_server

    study = load_study(place)
    # The dashboard can edit and delete studies, so it gets a copy.
    storage = optuna.storages.InMemoryStorage()
    optuna.copy_study(
        from_study_name=study.study_name, from_storage=study._storage, to_storage=storage
    )
    run_server(storage, host="127.0.0.1", port=port)
