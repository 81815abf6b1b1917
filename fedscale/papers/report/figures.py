"""Draw a paper's figures from whichever runs have ended.

`fedscale reproduce` reruns a paper's experiments. An `Item` declares one figure like a table: each
row is a line or a colour, and each column has a `Heading`, a tuple of labels. A `Position` is a
row's label followed by a heading. `item.kind` selects the function in `_PLOTS` that draws a panel.

The cell at a position has a `config`, a `measure`, and `run_ids` by seed. `sample` gives its values
by seed, with their `mean` and `std`, and `results.histories` holds the evaluations of each run that
has ended.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from textwrap import fill

import numpy as np
import pandas as pd
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D
from matplotlib.ticker import MaxNLocator
from matplotlib.transforms import Transform

from fedscale.papers.declaration import Heading, Item, Position
from fedscale.papers.report import labels
from fedscale.papers.report.results import Results
from fedscale.papers.report.tables import measure_of, published, sample
from fedscale.report.compare.citations import method_title
from fedscale.report.figures.canvas import mean_band
from fedscale.report.figures.lines import line_colors

_MARKERS = "osv^DpX"


def _color(results: Results, item: Item, row: str) -> str:
    """Return a row's colour. A method has that of its place in the paper's first table."""
    experiments = results.experiments
    order = [*experiments.paper.items[0].rows, *experiments.added_rows, *item.rows]
    colors = line_colors([*item.rows], [*dict.fromkeys(order)])
    return colors[[*item.rows].index(row)]


def _marker(index: int) -> str:
    return _MARKERS[index % len(_MARKERS)]


def draw(results: Results, item: Item) -> Figure:
    """Return one of the paper's figures, with published values as stars."""
    panels = _headings_by_panel(item)
    panels_per_row = 3 if len(panels) % 3 == 0 else min(len(panels), 2)
    panel_rows = math.ceil(len(panels) / panels_per_row)
    # The legend takes 0.8 inches.
    figure = Figure(figsize=(10, 0.8 + 2.6 * panel_rows), layout="constrained")
    correct = labels.corrector(results.experiments, item)
    for index, (title, headings) in enumerate(panels.items(), start=1):
        axes = figure.add_subplot(panel_rows, panels_per_row, index)
        axes.set_title(fill(correct(", ".join(title)), 36), fontsize="medium", parse_math=False)
        axes.spines[["top", "right"]].set_visible(False)
        _PLOTS[item.kind](axes, results, item, headings)
        axes.set_ylabel(measure_of(results, item, headings[-1]).label)
        _note_if_empty(axes, results, item, headings)
    _add_legend(figure, results, item)
    return figure


def _headings_by_panel(item: Item) -> dict[Heading, list[Heading]]:
    """Return the headings of the columns that each panel shows, by the panel's title."""
    panels: dict[Heading, list[Heading]] = {}
    for heading in item.columns:
        # A column of curves has its own panel. Other columns share one if their headings differ
        # only in the last label.
        title = heading if item.kind == "curves" else heading[:-1]
        panels.setdefault(title, []).append(heading)
    return panels


def _note_if_empty(axes: Axes, results: Results, item: Item, headings: Sequence[Heading]) -> None:
    """Write into a panel that shows no results why it has none."""
    positions = [(row, *heading) for row in item.rows for heading in headings]
    cells = [results.experiments.cell(item, position) for position in positions]
    run_ids = [run_id for cell in cells for run_id in cell.run_ids.values()]
    has_run = any(run_id in results.histories for run_id in run_ids)
    has_values = bool(axes.patches) or any(line.get_marker() != "*" for line in axes.lines)
    if has_run and has_values:
        return
    text = "no finite value" if has_run else "not run"
    axes.text(0.5, 0.6, text, ha="center", color="grey", transform=axes.transAxes)


def _add_legend(figure: Figure, results: Results, item: Item) -> None:
    """Add a legend with one entry per row, and one for the stars if the figure has any."""
    handles = [
        Line2D(
            [], [], color=_color(results, item, row), marker=_marker(index), label=method_title(row)
        )
        for index, row in enumerate(item.rows)
    ]
    if any(line.get_marker() == "*" for axes in figure.axes for line in axes.lines):
        handles.append(Line2D([], [], color="black", marker="*", linestyle="", label="published"))
    figure.legend(
        handles=handles, loc="outside lower center", ncols=min(len(handles), 6), frameon=False
    )


def _mark_published(axes: Axes, results: Results, item: Item, position: Position, x: float) -> None:
    """Draw the paper's value for a position, if there is one, as the height of a star."""
    value = published(results.experiments, item, position)
    if value is not None:
        _draw_star(axes, _color(results, item, position[0]), x=x, y=value, transform=axes.transData)


def _mark_published_x(axes: Axes, results: Results, item: Item, position: Position) -> None:
    """Draw the paper's value for a position, if there is one, as a star just above the x axis."""
    value = published(results.experiments, item, position)
    if value is not None:
        # With this transform, y is a share of the panel's height.
        transform = axes.get_xaxis_transform()
        _draw_star(axes, _color(results, item, position[0]), x=value, y=0.05, transform=transform)


def _draw_star(axes: Axes, color: str, x: float, y: float, transform: Transform) -> None:
    axes.plot(
        x,
        y,
        "*",
        color=color,
        markeredgecolor="black",
        markersize=11,
        zorder=4,
        transform=transform,
    )


def _draw_curves(axes: Axes, results: Results, item: Item, headings: Sequence[Heading]) -> None:
    """Draw each row's learning curve, averaged over seeds. The panel has a single heading."""
    for index, row in enumerate(item.rows):
        position = (row, *headings[0])
        cell = results.experiments.cell(item, position)
        if curves := [curve for curve in results.curves(cell) if len(curve)]:
            # Keep the points that all seeds have, since a mean over fewer would bend the curve.
            shared = pd.concat(curves, axis=1, join="inner", ignore_index=True)
            values_by_x = shared.stack().groupby(level=0)
            mean_band(
                axes,
                values_by_x,
                unit=1,
                color=_color(results, item, row),
                marker=_marker(index),
                markersize=3,
            )
            axes.set_xlabel(str(curves[0].index.name))
        if cell.config.rounds:
            _mark_published(axes, results, item, position, x=cell.config.rounds)
        else:
            # A run without rounds only forms clusters, whose number is on the x axis.
            _mark_published_x(axes, results, item, position)
    axes.xaxis.set_major_locator(MaxNLocator(nbins=6, integer=True))


def _draw_finals(axes: Axes, results: Results, item: Item, headings: Sequence[Heading]) -> None:
    """Draw each row's final values as bars or as a line, with one x tick per heading."""
    ticks = np.arange(len(headings), dtype=float)
    bar_width = 0.8 / len(item.rows)  # A group of bars spans 0.8, centred on its tick.
    for index, row in enumerate(item.rows):
        samples = [sample(results, item, (row, *heading)) for heading in headings]
        means = [cell_sample.mean for cell_sample in samples]
        stds = np.nan_to_num([cell_sample.std for cell_sample in samples])
        if item.kind == "bars":
            x_positions = ticks + (index + 0.5) * bar_width - 0.4
            axes.bar(
                x_positions,
                np.nan_to_num(means),
                bar_width,
                yerr=stds,
                color=_color(results, item, row),
            )
        else:
            x_positions = ticks
            axes.errorbar(
                x_positions,
                means,
                yerr=stds,
                color=_color(results, item, row),
                marker=_marker(index),
            )
        for x, heading in zip(x_positions, headings, strict=True):
            _mark_published(axes, results, item, (row, *heading), x=x)
    correct = labels.corrector(results.experiments, item)
    axes.set_xticks(ticks, [fill(correct(heading[-1]), 36) for heading in headings])
    axes.set(xlabel=item.x_label, xlim=(-0.5, len(headings) - 0.5))


def _draw_scatter(axes: Axes, results: Results, item: Item, headings: Sequence[Heading]) -> None:
    """Draw each row as one point, whose coordinates are its values under the two headings."""
    x_heading, y_heading = headings
    for index, row in enumerate(item.rows):
        x = sample(results, item, (row, *x_heading))
        y = sample(results, item, (row, *y_heading))
        axes.errorbar(
            x.mean,
            y.mean,
            yerr=np.nan_to_num(y.std),
            xerr=np.nan_to_num(x.std),
            color=_color(results, item, row),
            marker=_marker(index),
        )
        # Times depend on the hardware, so the star is placed at our own x.
        _mark_published(axes, results, item, (row, *y_heading), x=x.mean)
    axes.set_xlabel(measure_of(results, item, x_heading).label)


_PLOTS = {
    "curves": _draw_curves,
    "lines": _draw_finals,
    "bars": _draw_finals,
    "scatter": _draw_scatter,
}
