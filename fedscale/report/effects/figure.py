"""Plot a grid's effects with their intervals, and the mean score at each setting's values."""

from __future__ import annotations

import textwrap
from collections.abc import Mapping, Sequence

import numpy as np
from matplotlib.axes import Axes

from fedscale.report.effects.contrasts import Effect
from fedscale.report.effects.grids import CompleteGrid, ordered, value_text
from fedscale.report.effects.lines import mean_lines
from fedscale.report.effects.table import SweepEffects, changes_text, marked_names
from fedscale.report.escaping import plot_text
from fedscale.report.figures import legends
from fedscale.report.figures.canvas import PageFigure
from fedscale.report.figures.lines import line_colors
from fedscale.report.figures.panel_grid import panel_grid
from fedscale.report.page import SCREEN, Page

_MAX_ROWS = 12
_MAX_TICKS = 8
_PANEL_LETTERS = 30
_LABEL_LETTERS = 80
_CAPTION = (
    "Above: simultaneous 95 % intervals; filled points exclude 0. Below: means over the other "
    "settings; faint lines are single seeds."
)


def effects_figure(found: SweepEffects, title: str, page: Page = SCREEN) -> PageFigure:
    """Draw the figure, or raise ValueError if no effect could be estimated."""
    estimated = [effect for effect in found.effects if effect.changes]
    if not estimated:
        raise ValueError("no effect can be estimated; complete a grid of at least two values")
    names, footnotes = marked_names(estimated)
    kinds: dict[str, list[tuple[Effect, str]]] = {}
    for effect, name in zip(estimated, names, strict=True):
        kind = "effect" if len(effect.keys) == 1 else "interaction effect"
        prefix = f"{effect.grid.title}: " if len(found.grids) > 1 else ""
        label = textwrap.shorten(f"{prefix}{name}, {changes_text(effect)}", _LABEL_LETTERS)
        kinds.setdefault(kind, []).append((effect, label))
    keys = [*dict.fromkeys(key for effect in estimated for key in effect.keys)]
    default_colors = line_colors([grid.name for grid in found.grids])
    colors = {
        grid: legends.color([grid.name], color)
        for grid, color in zip(found.grids, default_colors, strict=True)
    }

    heights = [min(len(rows), _MAX_ROWS) + 3 for rows in kinds.values()]
    caption = " ".join([_CAPTION, *footnotes, *found.notes])
    panels = panel_grid(title, page, heights, len(keys), found.score_title, caption)
    for axes, (kind, rows) in zip(panels.overview, kinds.items(), strict=True):
        significant_first = sorted(rows, key=lambda row: not row[0].is_significant)
        shown = rows if len(rows) <= _MAX_ROWS else significant_first[:_MAX_ROWS]
        _draw_intervals(axes, found, shown, colors, page)
        part = f" ({len(shown)} of {len(rows)})" if len(shown) < len(rows) else ""
        axes.set_xlabel(plot_text(f"{kind} on {found.score_title}{part}"))
    for axes, key in zip(panels.settings, keys, strict=True):
        _draw_means(axes, found, key, colors)
    return panels.figure


def _draw_intervals(
    axes: Axes,
    found: SweepEffects,
    rows: Sequence[tuple[Effect, str]],
    colors: Mapping[CompleteGrid, str],
    page: Page,
) -> None:
    for position, (effect, _) in enumerate(rows):
        mean, half_width = found.measure(effect.grid).factor * np.array(effect.cell.difference)
        color = colors[effect.grid]
        axes.errorbar(
            found.sign * mean,
            position,
            xerr=half_width if half_width > 0 else None,
            marker="o",
            capsize=3,
            color=color,
            markerfacecolor=color if effect.is_significant else "white",
        )
    axes.axvline(0, color="black", linewidth=0.8)
    width = _LABEL_LETTERS if page.horizontal else _LABEL_LETTERS // 2
    labels = [plot_text(textwrap.fill(label, width)) for _, label in rows]
    axes.set_yticks(range(len(rows)), labels, fontsize="small")
    axes.set_ylim(len(rows) - 0.5, -0.5)


def _draw_means(
    axes: Axes, found: SweepEffects, key: str, colors: Mapping[CompleteGrid, str]
) -> None:
    lines = mean_lines(found, key)
    values = ordered(value for line in lines for value in line.values)
    for line in lines:
        x = [*map(values.index, line.values)]
        axes.plot(x, line.by_seed, color=colors[line.grid], alpha=0.25, linewidth=1)
        axes.plot(x, line.scores, color=colors[line.grid], marker="o", label=line.grid.title)
    ticks = range(0, len(values), 1 + (len(values) - 1) // _MAX_TICKS)
    labels = [plot_text(value_text(values[tick])) for tick in ticks]
    if sum(map(len, labels)) > _PANEL_LETTERS:
        axes.set_xticks(ticks, labels, rotation=25, horizontalalignment="right")
    else:
        axes.set_xticks(ticks, labels)
    axes.set_xlim(-0.3, len(values) - 0.7)
    axes.set_xlabel(plot_text(legends.name(key)))
