"""The layout of figures that have one panel per setting, below a row of overview panels."""

from __future__ import annotations

import math
import textwrap
from collections.abc import Sequence
from typing import NamedTuple

from matplotlib.axes import Axes

from fedscale.report.figures import canvas
from fedscale.report.page import Page

_PANEL_LINES = 11
"""The height of a setting's panel, in lines of text."""


class PanelGrid(NamedTuple):
    """A figure and its panels."""

    figure: canvas.PageFigure
    overview: Sequence[Axes]
    settings: Sequence[Axes]
    """They share their y axis."""


def panel_grid(
    title: str,
    page: Page,
    overview_lines: Sequence[int],
    num_settings: int,
    y_label: str,
    caption: str,
) -> PanelGrid:
    """Create the figure. `overview_lines` has the height of each overview panel in text lines."""
    num_rows = math.ceil(num_settings / (3 if page.horizontal else 2))
    num_columns = math.ceil(num_settings / num_rows)
    caption_lines = textwrap.wrap(caption, int(150 * page.width / page.font_size))
    heights = [sum(overview_lines), _PANEL_LINES * num_rows]

    figure = canvas.titled_figure(title, page)
    num_lines = sum(heights) + len(caption_lines) + 4  # The title and a legend need the rest.
    figure.set_size_inches(page.width, page.font_size * canvas.LINE_HEIGHT * num_lines)
    figure.supxlabel("\n".join(caption_lines), fontsize="small", parse_math=False)
    top, bottom = figure.subfigures(2, 1, squeeze=False, height_ratios=heights).flat
    # Each panel's axis labels take three of its lines.
    ratios = [lines - 3 for lines in overview_lines]
    overview = [*top.subplots(len(ratios), 1, squeeze=False, height_ratios=ratios).flat]
    rows = bottom.subplots(num_rows, num_columns, sharey=True, squeeze=False)
    bottom.supylabel(y_label, fontsize="medium", parse_math=False)
    for unused in rows.flat[num_settings:]:
        unused.remove()
    settings = [*rows.flat[:num_settings]]
    for axes in (*overview, *settings):
        canvas.style_panel(axes)
    return PanelGrid(figure, overview, settings)
