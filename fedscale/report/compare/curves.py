"""Draw a panel of learning curves: a quantity against the round or a running total.

`FigureData` has the figure's lines and their styles, and a `Panel` names the quantity to draw.
"""

from __future__ import annotations

from collections.abc import Sequence

import pandas as pd
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.ticker import MaxNLocator

from fedscale.report.compare import values
from fedscale.report.compare.arrangement import Arrangement, Position
from fedscale.report.compare.figure_data import (
    ROUND,
    FigureData,
    Panel,
    is_stored,
    wrapped,
)
from fedscale.report.compare.folds import count_seeds, of_cell
from fedscale.report.compare.run import Run
from fedscale.report.compare.values import Quantity
from fedscale.report.figures.axes import is_wide
from fedscale.report.figures.series import Series, draw_curves
from fedscale.report.table import markup
from fedscale.report.values.cross_validation import of_runs, seed_means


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

    curves = {}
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
            x = mean["x"] / x_divisor
            y = mean["y"] / y_divisor
            curves[row] = Series(x, y, std / y_divisor, data.style_of(row), is_stored(row))

    # Other quantities than scores and costs, such as the loss, may need a logarithmic axis. If the
    # curves show different clients, the last client's values decide.
    is_logarithmic = not (quantity.is_score or quantity.is_cost) and is_wide(points["y"])
    lines = draw_curves(
        axes, [*curves.values()], is_score=quantity.is_score, is_logarithmic=is_logarithmic
    )
    if data.x == ROUND:
        axes.xaxis.set_major_locator(MaxNLocator(5, integer=True, steps=[1, 2, 5, 10]))
    axes.set(xlabel=markup.to_plot(x_title), ylabel=wrapped(y_title))
    return dict(zip(curves, lines, strict=True))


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
    own = rounds[rounds["run_id"].isin([run.id for run in runs if run.is_completed])]
    own = own.assign(x=points["x"], y=points["y"])
    if folds := of_cell(grid, runs):
        own = seed_means(own, ["round"], ["x", "y"], dict.fromkeys(of_runs(own), folds))
    by_round = own.dropna(subset=["x", "y"]).groupby("round")[["x", "y"]]
    # A mean over fewer seeds in some rounds would bend the curve, so those rounds are left out.
    has_all_seeds = by_round.size() == count_seeds(grid, runs)
    return by_round.mean()[has_all_seeds], by_round.std()["y"][has_all_seeds]
