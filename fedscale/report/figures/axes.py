"""Choose the metrics, scales and labels of figure axes.

`panels` chooses the metrics that a figure shows, and `set_x_scale` lays out the values of a swept
setting on the x axis. A score is a task's primary metric, such as accuracy, and a `Measure` says
how a metric is named and displayed.
"""

from __future__ import annotations

from itertools import pairwise
from typing import Any, NamedTuple

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.textpath import text_to_path
from matplotlib.ticker import Formatter, FuncFormatter, MaxNLocator, NullLocator

from fedscale.report.escaping import plot_text
from fedscale.report.figures import legends
from fedscale.report.options import ReportOptions
from fedscale.report.tables import extra_metrics, format_value, summary_column
from fedscale.report.values import scores
from fedscale.report.values.objective import current
from fedscale.report.values.scores import has_values
from fedscale.tasks.measures import ATTACK_SUCCESS_RATE, KNOWN, Measure

LOG_SPAN = 30.0
"""Positive values that span more than this factor get a logarithmic axis."""
CLOSE = 0.08
"""If two swept values are closer than this fraction of the axis, a log scale separates them."""

_MAX_TICKS = 10
"""Up to this many swept numbers each get a tick of their own."""
_LABEL_GAP = 2
"""The least distance between two tick labels, in points."""
_LABELS = {
    "local.steps": "local steps per round",
    "local.lr": "client learning rate",
    "server.name": "server optimizer",
    "server.lr": "server learning rate",
    "server.momentum": "server momentum",
    "regime.clients_per_round": "clients per round",
    "merge.epsilon": "entropy weight ε of OT aggregation",
    "merge.lam": "regularization weight λ of OT aggregation",
    "prompts.count": "prompts per client",
    "graph.name": "topology",
}
PANEL_LETTERS = 58
"""Number of tick-label characters that fit across one panel."""


class Panel(NamedTuple):
    """A metric plotted in one panel of a figure."""

    column: str
    """The metric's column in the summary table of means over seeds, such as "accuracy"."""
    recorded: str
    """The metric's column in the per-round results, such as "accuracy_mean"."""
    factor: float
    """The multiplier from stored to displayed values, such as 100 for percentages."""
    label: str
    is_score: bool = False
    """Whether the metric rates a run's result, as opposed to being a diagnostic or a cost."""


_PANELS = {
    panel.column: panel
    for panel in (
        Panel("consensus_error", "consensus_error", 1.0, "consensus error (mean W₂²)"),
        Panel("prompt_spread", "prompt_spread", 1.0, "spread of a client's prompts"),
        Panel("bytes_sent", "bytes_sent", 1e-3, "kB uploaded per client and round"),
    )
}
LOSS = Panel("_loss", "loss", 1.0, "training loss")
_VISIBLE_GAP = 0.01


def score_label(score: Measure, on: str = "on the test set") -> str:
    """Return a metric's axis label, such as "accuracy on the test set (%)"."""
    unit = " (%)" if score.percent else ""
    return f"{score.title} {on}{unit}"


def split_label(score: Measure, records: pd.DataFrame) -> str:
    """Return an axis label such as "accuracy on the test set (%)" for the runs in `records`."""
    # `split_name` names the data on which the runs were evaluated, such as "test" or "validation".
    return score_label(score, f"on the {scores.split_name(records)} set")


def panels(
    done: pd.DataFrame, options: ReportOptions, beside: str = "consensus_error"
) -> list[Panel]:
    """Choose the two metrics to plot side by side, given the results `done` of completed runs.

    The first two available ones of these are used: the objective, the primary metrics (such as
    accuracy), a backdoor's success rate, the user's additional metric, the column named by
    `beside`, consensus error, prompt spread, and the score on each client's local data. Diagnostics
    that never vary are skipped, and the training loss replaces a local score that would repeat the
    first panel.
    """
    primary_metrics = scores.primary_metrics(done)
    candidates = _objective_panels(done, options)
    candidates += [_score_panel(score, done) for score in primary_metrics[:2]]
    candidates += _backdoor_panels(done, earlier=candidates)
    candidates += _custom_metric_panels(done)
    candidates += _diagnostic_panels(done, beside)
    score = primary_metrics[0]
    local = _local_score_panel(score, done)
    gap = done.reindex(columns=[score.mean, local.recorded]).astype(float).diff(axis=1).abs()
    repeats_score = score.percent and gap[local.recorded].max() < _VISIBLE_GAP
    candidates.append(LOSS if repeats_score and has_values(done, LOSS.recorded) else local)
    return candidates[:2]


def _objective_panels(completed: pd.DataFrame, options: ReportOptions) -> list[Panel]:
    """Return a panel for the objective, a metric that ranks the runs in place of the score."""
    # There is no objective if the sweep ranks its runs by the score.
    objective = current(completed, options)
    if not objective or objective.column not in completed:
        return []
    measure = objective.measure
    panel = Panel(
        column=measure.name,
        recorded=objective.column,
        factor=measure.factor,
        label=plot_text(measure.label),
        is_score=True,
    )
    return [panel]


def _score_panel(score: Measure, completed: pd.DataFrame) -> Panel:
    """Return the panel of a score's mean over clients."""
    label = split_label(score, completed)
    return Panel(
        column=score.name, recorded=score.mean, factor=score.factor, label=label, is_score=True
    )


def _backdoor_panels(completed: pd.DataFrame, earlier: list[Panel]) -> list[Panel]:
    """Return a panel for a backdoor's success rate, if it was recorded and is not yet shown."""
    rate = KNOWN[ATTACK_SUCCESS_RATE]  # the `Measure` of this metric
    is_shown = any(panel.recorded == rate.name for panel in earlier)
    if is_shown or not has_values(completed, rate.name):
        return []
    return [Panel(column=rate.name, recorded=rate.name, factor=rate.factor, label=rate.label)]


def _custom_metric_panels(completed: pd.DataFrame) -> list[Panel]:
    """Return a panel for the metric that the user has added with `metric.name`, if any."""
    if not has_values(completed, "metric.name"):
        return []
    # `extra_metrics` lists all non-standard result columns, and those of the user's metric come
    # last. The list may be empty.
    return [
        Panel(column=summary_column(name, completed), recorded=name, factor=1.0, label=name)
        for name in extra_metrics(completed)[-1:]
    ]


def _diagnostic_panels(completed: pd.DataFrame, first: str) -> list[Panel]:
    """Return the panels of the diagnostics that vary, starting with the one named `first`."""
    # With a single row of results, nothing can vary, so it is enough that a value was recorded.
    min_distinct = 2 if len(completed) > 1 else 1
    diagnostics = (_PANELS[name] for name in (first, "consensus_error", "prompt_spread"))
    return [panel for panel in diagnostics if completed[panel.recorded].nunique() >= min_distinct]


def _local_score_panel(score: Measure, completed: pd.DataFrame) -> Panel:
    """Return the panel of the score on each client's own data, such as "accuracy_own"."""
    column = f"{score.name}_own"
    label = score_label(score, f"on local {scores.split_name(completed)} data")
    return Panel(
        column=column, recorded=f"{column}_mean", factor=score.factor, label=label, is_score=True
    )


def x_positions(values: pd.Series) -> dict[Any, float]:
    """Map swept values to x coordinates: numbers to themselves, categories to their index."""
    if pd.api.types.is_numeric_dtype(values) and not pd.api.types.is_bool_dtype(values):
        return {value: float(value) for value in values.unique()}
    return {value: float(index) for index, value in enumerate(values.unique())}


def set_x_scale(axes: Axes, places: list[tuple[Any, float]]) -> None:
    """Set the x axis's scale and ticks from (swept value, coordinate) pairs."""
    if not places:
        return
    x = [place for _, place in places]
    # A number is its own coordinate, whereas a category's is its index.
    is_categorical = any(value != place for value, place in places)
    if is_categorical:
        names = [format_value(value) for value, _ in places]
        if all(map(legends.method_of, names)):
            names = [*map(legends.printed, names)]
        _set_category_ticks(axes, x, [*map(plot_text, names)])
    else:
        _set_numeric_scale(axes, x)


def _set_category_ticks(axes: Axes, x: list[float], names: list[str]) -> None:
    """Label each category, with slanted text if neighbouring labels would overlap."""
    axes.set_xticks(x, names)
    axes.set_xlim(-0.5, len(x) - 0.5)
    letters_between_ticks = PANEL_LETTERS / len(names)
    # Labels are centred, so half of each of two adjacent labels and a space lie between two ticks.
    letters_needed = [(len(left) + len(right)) / 2 + 1 for left, right in pairwise(names)]
    if any(needed > letters_between_ticks for needed in letters_needed):
        axes.tick_params(axis="x", rotation=20 if len(names) <= 8 else 35)
        for label in axes.get_xticklabels():
            label.set_horizontalalignment("right")


def _set_numeric_scale(axes: Axes, x: list[float]) -> None:
    """Use a logarithmic scale for numbers that span a wide range or whose labels would overlap."""
    positive = [value for value in x if value > 0]
    gaps = np.diff(np.sort(x))
    axis_length = gaps.sum()
    has_tick_per_value = len(x) <= _MAX_TICKS
    is_crowded = has_tick_per_value and len(x) > 2 and gaps.min() < CLOSE * axis_length
    if is_wide(pd.Series(positive, dtype=float)) or is_crowded:
        if min(x) > 0:
            # The axis has the length log(max / min), so this factor extends each end by 4 % of it.
            margin = (max(x) / min(x)) ** 0.04
            axes.set_xlim(min(x) / margin, max(x) * margin)
            axes.set_xscale("log")
        elif min(x) == 0:  # To include 0, the axis is linear up to the smallest positive value.
            axes.set_xscale("symlog", linthresh=min(positive))
    if has_tick_per_value:
        axes.set_xticks(x)
        axes.xaxis.set_major_formatter(_SpacedLabels(axes))
        axes.xaxis.set_minor_locator(NullLocator())
    else:
        axes.xaxis.set_major_formatter(FuncFormatter(lambda value, _: f"{value:g}"))


class _SpacedLabels(Formatter):
    """Labels the x ticks that have room, at the size and font that the panel ends with."""

    def __init__(self, axes: Axes) -> None:
        self._axes = axes

    def __call__(self, x: float, pos: int | None = None) -> str:
        is_sampled = x != round(x) and float(f"{x:.5g}") != x  # A search drew it.
        return f"{x:.3g}" if is_sampled else f"{x:g}"

    def format_ticks(self, values: list[float]) -> list[str]:
        if len(values) == 0:
            return []
        font = self._axes.xaxis.get_major_ticks()[0].label1.get_fontproperties()
        pixels = self._axes.get_xaxis_transform().transform([(x, 0) for x in values])[:, 0]
        centres = pixels * 72 / self._axes.figure.dpi  # in points, like the widths
        labels = [""] * len(values)
        free_from = -np.inf
        for index in np.argsort(centres):
            text = self(values[index])
            width, _, _ = text_to_path.get_text_width_height_descent(text, font, ismath=False)
            if centres[index] - width / 2 >= free_from:
                labels[index] = text
                free_from = centres[index] + width / 2 + _LABEL_GAP
        return labels


def set_integer_axis(axes: Axes, label: str) -> None:
    """Label the x axis and restrict its ticks to integers."""
    axes.set_xlabel(label)
    axes.xaxis.set_major_locator(MaxNLocator(integer=True))


def is_wide(values: pd.Series) -> bool:
    """Return whether the values are positive and span enough for a logarithmic axis."""
    finite = values[np.isfinite(values)]
    return len(finite) > 0 and finite.min() > 0 and finite.max() / finite.min() > LOG_SPAN


def axis_label(key: str) -> str:
    """Return the axis label for a configuration key."""
    name = legends.name(key)  # the user's label for the key, or else the key itself
    has_user_label = name != key
    # "case" and "method" are not settings, and need no description.
    if has_user_label or key in ("case", "method"):
        return plot_text(name)
    return f"{_LABELS[key]} ({key})" if key in _LABELS else key
