"""Plot a sweep's configurations against two objectives, with their Pareto front."""

from __future__ import annotations

import pandas as pd
from matplotlib.axes import Axes

from fedscale.report.figures import legends, lines
from fedscale.report.figures.canvas import PageFigure, canvas, finish
from fedscale.report.figures.titles import describe
from fedscale.report.page import SCREEN, Page
from fedscale.report.search.pareto.front import TradeOff
from fedscale.report.values import scores
from fedscale.report.values.problems import DATASET

_LOG_SCALE_RATIO = 30
"""An axis is logarithmic if its values differ by more than this factor."""


def pareto_figure(trade_off: TradeOff, runs: pd.DataFrame, page: Page = SCREEN) -> PageFigure:
    """Plot all configurations beside the front, whose points have the numbers of their rows."""
    if trade_off.rows.empty:
        raise ValueError("no configuration has both objectives with all of its seeds")
    figure, (overview, detail) = canvas(describe(runs), page, shared=False)
    overview.set_title("all configurations")
    detail.set_title("Pareto front, numbered as in its table")
    _draw(overview, trade_off, trade_off.rows)
    _draw(detail, trade_off, trade_off.front)
    for (x, y), equal_rows in _displayed(trade_off, trade_off.front).groupby(["x", "y"]):
        numbers = ", ".join(str(index + 1) for index in equal_rows.index)
        detail.annotate(numbers, (x, y), xytext=(-4, 4), textcoords="offset points", ha="right")
    heading = f"{scores.split_name(runs)} data; mean ± standard deviation over seeds"
    return finish(figure, overview, heading, note="")


def _displayed(trade_off: TradeOff, rows: pd.DataFrame) -> pd.DataFrame:
    """Return the rows' coordinates and standard deviations in the units of the axes."""
    points = rows[["name", DATASET]].copy()
    for axis, objective in zip("yx", trade_off.objectives, strict=True):
        factor, _ = trade_off.display(objective)
        points[axis] = factor * rows[objective.column]
        points[f"{axis}_std"] = factor * rows[f"{objective.column}_std"].fillna(0)
    return points


def _draw(axes: Axes, trade_off: TradeOff, rows: pd.DataFrame) -> None:
    points = _displayed(trade_off, rows)
    names = sorted(set(trade_off.rows["name"]))
    for name, usual_color in zip(names, lines.line_colors(names), strict=True):
        own = points[points["name"] == name]
        if own.empty:
            continue
        axes.errorbar(
            own["x"],
            own["y"],
            xerr=own["x_std"],
            yerr=own["y_std"],
            fmt="o",
            elinewidth=0.6,
            color=legends.color([name], usual_color),
            label=legends.name(name),
        )

    first, second = trade_off.objectives
    # The steps bound the dominated region, since nothing was measured between two points.
    steps = "steps-post" if second.best == "min" else "steps-pre"
    label: str | None = "Pareto front"
    for _, front in _displayed(trade_off, trade_off.front).groupby(DATASET):
        axes.plot(front["x"], front["y"], drawstyle=steps, color="0.4", zorder=1, label=label)
        label = None
    if 0 < _LOG_SCALE_RATIO * points["x"].min() < points["x"].max():
        axes.set_xscale("log")
    axes.set_xlabel(trade_off.display(second)[1], parse_math=False)
    axes.set_ylabel(trade_off.display(first)[1], parse_math=False)
