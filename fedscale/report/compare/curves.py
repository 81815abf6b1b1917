"""Draw a panel of learning curves: a quantity against the round or a running total.

`FigureData` has the figure's lines and their styles, and a `Panel` names the quantity to draw.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import pandas as pd
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.ticker import MaxNLocator

from fedscale.report.compare import values
from fedscale.report.compare.arrangement import Arrangement, Position
from fedscale.report.compare.figure_data import (
    LINE_WIDTH,
    MARKERS,
    ROUND,
    FigureData,
    Panel,
    is_stored,
    wrapped,
)
from fedscale.report.compare.folds import count_seeds, of_cell
from fedscale.report.compare.run import Run
from fedscale.report.compare.values import Quantity
from fedscale.report.figures import axes as scales
from fedscale.report.figures import canvas
from fedscale.report.results.cross_validation import of_runs, seed_means
from fedscale.report.table import markup


def draw(data: FigureData, axes: Axes, panel: Panel) -> dict[Position, Artist]:
    """Draw each row's mean and standard deviation over training; return the legend handles.

    The x axis is not a setting here, so every row of the table is a line of its own.
    """
    quantity = panel.quantity
    rounds = data.grid.sweeps.rounds
    # There is one point for each record in `rounds` in which both x and y were measured.
    overall_points = pd.DataFrame(
        {"x": _progress(data), "y": values.by_round(quantity, rounds)}
    ).dropna()
    # `heading` chooses a unit, such as MB, which all curves of the panel share.
    y_divisor, y_title = data.summary.heading(quantity, [overall_points["y"].max()])
    x_divisor, x_title = _progress_heading(data, overall_points["x"])

    handles: dict[Position, Artist] = {}
    points = overall_points
    for row, column in data.panel_samples(panel):
        runs = data.grid.cells[row, column]  # A cell has one run per seed and fold.
        # In a table of results by client, a curve shows the values of its cell's client instead
        # of the overall ones. In any other table, `client` is None.
        client = runs[0].client
        if client is not None:
            points = overall_points.assign(y=_client_values(data, quantity, client))
        mean, std = _over_seeds(points, data.grid, runs)
        if len(mean):
            handles[row] = _draw_curve(
                data,
                axes,
                line=row,
                x=mean["x"] / x_divisor,
                y=mean["y"] / y_divisor,
                std=std / y_divisor,
            )

    # If the curves show different clients, the last client's values decide the y scale.
    _scale_axes(data, axes, quantity, points["y"])
    axes.set(xlabel=markup.to_plot(x_title), ylabel=wrapped(y_title))
    return handles


def _progress(data: FigureData) -> pd.Series:
    """Return the x coordinate of each per-round record: its round or a running total."""
    if data.x == ROUND:
        return data.grid.sweeps.rounds["round"]
    running_total = values.parse(data.x, data.grid.sweeps.rounds)
    return values.by_round(running_total, data.grid.sweeps.rounds)


def _progress_heading(data: FigureData, x: pd.Series) -> tuple[float, str]:
    """Return the divisor for the coordinates `x`, and the axis title that names their unit."""
    if data.x == ROUND:
        return 1.0, data.grid.titles.label(ROUND, default="Round")  # The user may have renamed it.
    running_total = values.parse(data.x, data.grid.sweeps.rounds)
    return data.summary.heading(running_total, [x.max()])


def _client_values(data: FigureData, quantity: Quantity, client: str) -> pd.Series:
    """Return one client's own value of a quantity for each per-round record."""
    client_rounds = data.grid.sweeps.rounds_of(client, quantity.column)
    return values.by_round(quantity, client_rounds)


def _over_seeds(
    points: pd.DataFrame, grid: Arrangement, runs: Sequence[Run]
) -> tuple[pd.DataFrame, pd.Series]:
    """Return the mean of "x" and "y" and the standard deviation of "y" over seeds, by round.

    `points` has the index of the sweeps' `rounds`, but may lack some of those records.
    """
    rounds = grid.sweeps.rounds
    own = rounds[rounds["run_id"].isin([run.id for run in runs])]
    own = own.assign(x=points["x"], y=points["y"])
    if folds := of_cell(grid, runs):
        own = seed_means(own, ["round"], ["x", "y"], dict.fromkeys(of_runs(own), folds))
    by_round = own.dropna(subset=["x", "y"]).groupby("round")[["x", "y"]]
    # A mean over fewer seeds in some rounds would bend the curve, so those rounds are left out.
    has_all_seeds = by_round.size() == count_seeds(grid, runs)
    return by_round.mean()[has_all_seeds], by_round.std()["y"][has_all_seeds].fillna(0)


def _draw_curve(
    data: FigureData, axes: Axes, line: Position, x: pd.Series, y: pd.Series, std: pd.Series
) -> Artist:
    """Draw one line's curve and its band, and return the curve for the legend."""
    style = data.style_of(line) | {
        "linewidth": LINE_WIDTH,
        "marker": MARKERS[data.lines.index(line) % len(MARKERS)],
        "markersize": 3,
        "markevery": math.ceil(len(x) / 8),  # at most eight markers
    }
    # Beside stored baselines, the sweep's own methods are drawn thicker and on top.
    if any(map(is_stored, data.lines)):
        style |= canvas.emphasis_options(is_own=not is_stored(line), width=LINE_WIDTH)
    (curve,) = axes.plot(x, y, **style)
    alpha = canvas.FAINT if is_stored(line) else 0.13
    axes.fill_between(x, y - std, y + std, linewidth=0, color=style["color"], alpha=alpha)
    return curve


def _scale_axes(data: FigureData, axes: Axes, quantity: Quantity, y: pd.Series) -> None:
    """Choose the limits, ticks and scale of a panel of curves with the y coordinates `y`."""
    if quantity.is_score:
        canvas.zoom_if_crowded(axes)  # With many curves, this cuts off the low early scores.
    if data.x == ROUND:
        axes.xaxis.set_major_locator(MaxNLocator(5, integer=True, steps=[1, 2, 5, 10]))
    # Other quantities, such as the loss, get a logarithmic axis if they span a wide range.
    if not (quantity.is_score or quantity.is_cost) and scales.is_wide(y):
        axes.set_yscale("log")
