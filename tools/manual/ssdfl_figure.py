"""Draw the figure of the recorded column of SSD-FL's table 1."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.lines import Line2D

from fedscale.papers.report import figures
from fedscale.papers.ssdfl import METHODS, OURS
from fedscale.report.figures.canvas import mean_band
from tools.manual.ssdfl_column import BASELINES, HEADING, SEEDS, TARGETS, Column


def _draw_leads(axes: Axes, column: Column, lines: Mapping[str, Line2D]) -> None:
    for baseline in BASELINES:
        curves = column.lead_curves(baseline)
        if curves is None:
            continue
        by_cycle = curves.melt(ignore_index=False)["value"].groupby(level=0)
        color = lines[baseline].get_color()
        marker = lines[baseline].get_marker()
        mean_band(axes, by_cycle, unit=1, color=color, marker=marker, markersize=4, label=baseline)
    axes.axhline(0, color="grey", linewidth=1)
    axes.set(xlabel="cycle", ylabel=f"{OURS}'s lead (points)")
    axes.spines[["top", "right"]].set_visible(False)


def draw(column: Column) -> Figure:
    """Return the learning curves with the published cycles, above the paired differences."""
    curves = replace(
        column.table,
        kind="curves",
        columns={HEADING: {**column.settings, "measure": "accuracy_averaged"}},
    )
    experiments = column.results.experiments
    experiments = replace(experiments, paper=replace(experiments.paper, items=[curves]))
    figure = figures.draw(replace(column.results, experiments=experiments), curves)
    figure.set_size_inches(8, 6.5)

    (axes,) = figure.axes
    seeds = f"{len(column.seeds)} of {len(SEEDS)} seeds"
    axes.set_title(f"Mild skew, τr = 3, {seeds}. Stars: published cycles", fontsize="medium")
    (legend,) = figure.legends
    lines = dict(zip(METHODS, legend.get_lines(), strict=True))
    for target in TARGETS:
        axes.axhline(target, color="grey", linestyle=":", linewidth=1)
        for method, line in lines.items():
            if cycles := column.published(method, target):
                color = line.get_color()
                axes.plot(cycles, target, "*", color=color, markeredgecolor="black", markersize=11)

    # The spread between seeds hides the differences between the methods' curves.
    grid = figure.add_gridspec(2, 1, height_ratios=(3, 2))
    axes.set_subplotspec(grid[0])
    axes.label_outer()
    _draw_leads(figure.add_subplot(grid[1], sharex=axes), column, lines)
    return figure
