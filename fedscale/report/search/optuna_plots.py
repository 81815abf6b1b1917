"""Draw a search with Optuna's plots, in the style of the HTML report."""

from __future__ import annotations

import warnings
from collections.abc import Callable
from functools import partial
from itertools import combinations
from typing import TYPE_CHECKING

from fedscale.report.search.study import has_several_settings

if TYPE_CHECKING:
    import optuna
    from plotly.graph_objects import Figure

_MAX_CONTOUR_TRIALS = 100
"""A contour plot has a cell for each pair of trials, so larger searches get scatter plots."""
_GREY = "#8a9099"
_WORST_TO_BEST = [[0, "rgb(138,144,153)"], [0.6, "rgb(59,143,208)"], [1, "rgb(230,159,0)"]]
"""Optuna's own colours end in a dark blue, which vanishes on a dark page."""


def study_figures(
    study: optuna.Study, shown: optuna.Study, max_contour_parameters: int
) -> list[Figure]:
    """Plot the trials of `shown`, and the importances of the `study` that it is a copy of."""
    import optuna
    from optuna import visualization as draw

    from fedscale.report.search import importance

    done = study.get_trials(deepcopy=False, states=[optuna.trial.TrialState.COMPLETE])
    if not done:
        return []
    # Some hyperparameters belong to one method, so only those of all trials can be plotted
    # together.
    shared = [key for key in done[0].params if all(key in trial.params for trial in done)]
    label = shown.user_attrs.get("label", "Objective Value")
    plots: list[Callable[[], Figure]] = [
        partial(draw.plot_optimization_history, shown, target_name=label),
        partial(_plot_parallel_coordinate, shown, shared, target_name=label),
    ]
    if not has_several_settings(study):  # Its importance would be 1.
        plots.insert(1, partial(draw.plot_slice, shown, target_name=label))
    elif len(study.directions) == 1 and (shares := importance.shown_shares(study)):
        plots.insert(1, partial(importance.draw, study))
        shared = sorted(shared, key=lambda key: -shares.get(key, 0))
    # Optuna's matrix of all pairs would be too small to read.
    pairs = combinations(shared[:max_contour_parameters], 2)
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
            except RuntimeError, ValueError:  # There are too few trials for this plot.
                continue
        _apply_page_style(figure)
        figures.append(figure)
    return figures


def _plot_parallel_coordinate(study: optuna.Study, params: list[str], target_name: str) -> Figure:
    """Plot a line per trial, in the colour that the page's colour bar gives its score."""
    from optuna.study import StudyDirection
    from optuna.visualization import plot_parallel_coordinate
    from plotly.colors import sample_colorscale

    figure = plot_parallel_coordinate(study, params, target_name=target_name)
    for line in figure.select_traces(selector={"mode": "lines"}):
        height = line.y[0]  # The first axis has the scores, scaled to the range from 0 to 1.
        merit = height if study.direction == StudyDirection.MAXIMIZE else 1 - height
        (color,) = sample_colorscale(_WORST_TO_BEST, [min(max(merit, 0), 1)])
        line.update(line_color=color, opacity=0.8)
    return figure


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
    for trace in figure.select_traces(selector={"type": "scatter"}):
        if trace.marker.colorscale:
            trace.marker.colorscale = _WORST_TO_BEST
    figure.update_annotations(font_color=_GREY)  # the ticks of the parallel coordinates
    for update_axes in (figure.update_xaxes, figure.update_yaxes):
        update_axes(gridcolor="rgba(138,144,153,0.3)", automargin=True)
