"""Draw a panel with one labelled point for each row of the table.

`FigureData` has the figure's lines and their styles, and a `Panel` names the quantity to draw.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import numpy as np
from matplotlib.axes import Axes
from matplotlib.ticker import MaxNLocator

from fedscale.report.compare.arrangement import Position
from fedscale.report.compare.figure_data import (
    FONT_SIZE,
    FigureData,
    Panel,
    is_stored,
    wrapped,
)
from fedscale.report.figures import canvas
from fedscale.report.figures.lines import GREYS


def draw(data: FigureData, axes: Axes, panel: Panel, labels: Sequence[str]) -> None:
    """Draw each row's mean, standard deviation and seeds beside its name."""
    panel_samples = data.panel_samples(panel)
    samples = {row: sample for (row, _), sample in panel_samples.items()}
    unit, title = data.summary.heading(panel.quantity, [sample.mean for sample in samples.values()])
    for row, sample in samples.items():
        y = data.lines.index(row)
        color = _dot_color(data, row)
        if not sample.by_seed:  # `missing` gives the reason, such as "diverged".
            at_left_edge = axes.get_yaxis_transform()  # x is a fraction of the panel's width.
            axes.text(
                0.02,
                y,
                sample.missing,
                transform=at_left_edge,
                va="center",
                size=FONT_SIZE - 1,
            )
            continue
        seeds = np.array(list(sample.by_seed.values())) / unit
        below_mean = [y + 0.22] * len(seeds)  # The y axis points downwards.
        axes.plot(seeds, below_mean, ".", color=color, markersize=3, alpha=0.45)
        axes.errorbar(
            sample.mean / unit,
            y,
            xerr=np.nan_to_num(sample.std) / unit,
            fmt="o",
            color=color,
            capsize=2,
        )
    axes.set_yticks(range(len(data.lines)), labels or [""] * len(data.lines))
    axes.xaxis.set_major_locator(MaxNLocator(4))
    # The limits are reversed, so that the first row is at the top.
    axes.set(ylim=(len(data.lines) - 0.4, -0.6), xlabel=wrapped(title))


def _dot_color(data: FigureData, row: Position) -> Any:
    """Return the colour of a row's dots, which is grey for stored results by default."""
    if data.user_colors or (data.line_keys == ["method"] and not is_stored(row)):
        return data.style_of(row).color
    return GREYS[0] if is_stored(row) else canvas.COLORS[0]
