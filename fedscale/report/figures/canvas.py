"""Shared figure layout: size, colours, panels, legends and file output.

Figures are sized for a `Page`. They display automatically in notebooks.

A figure function calls `canvas`, draws into the two panels, and calls `finish` for the legend.
`series` draws the curves, and `save` writes the figure's files.
"""

from __future__ import annotations

import io
import math
import os
import re
import sys
import textwrap
from collections.abc import Sequence
from contextlib import AbstractContextManager
from typing import Any, Literal

from matplotlib import rc_context, rcParams
from matplotlib.artist import Artist
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.legend import Legend

from fedscale.report.figures import legends
from fedscale.report.figures.series import draw_band
from fedscale.report.page import IMAGES, Page
from fedscale.store.io import files

COLORS = (
    *("#0072b2", "#d55e00", "#009e73", "#cc79a7", "#e69f00", "#56b4e9", "#7a6fd0", "#8a9099"),
    *("#999933", "#882255", "#8c510a", "#332288"),
)
"""The colours of lines. The first six are Okabe and Ito's, which suit colour-blind readers."""
_PNG_WIDTH = 1200
"""The width of an image in pixels."""
LINE_HEIGHT = 0.022
"""The height of a line of text, in inches per point of font size."""


class PageFigure(Figure):
    """A figure that knows the page for which it is laid out."""

    page: Page


def page_style(page: Page) -> AbstractContextManager[None]:
    """Return a context in which matplotlib's text, lines and markers have the size for a page."""
    ratio = page.font_size / 10  # Matplotlib's lines and markers suit its 10-point font.
    return rc_context(
        {
            "font.size": page.font_size,
            "lines.linewidth": ratio * rcParams["lines.linewidth"],
            "lines.markersize": ratio * rcParams["lines.markersize"],
        }
    )


def canvas(
    title: str, page: Page, shared: bool = True, widths: Sequence[float] = (1, 1)
) -> tuple[PageFigure, Sequence[Axes]]:
    """Create a matplotlib figure with two subplots (panels) and return the figure and their axes.

    Args:
        title: The figure's title, which PDF formats omit.
        page: The size and arrangement of the panels.
        shared: Whether the panels share their x axis.
        widths: Relative panel widths in a horizontal arrangement.
    """
    figure = titled_figure(title, page)
    if page.horizontal:
        panels = figure.subplots(1, 2, sharex=shared, width_ratios=widths)
    else:
        panels = figure.subplots(2, 1, sharex=shared)
        panels[0].tick_params(labelbottom=True)
    _resize(figure, text_lines=1.4)  # room for the title
    for axes in panels:
        style_panel(axes)
    return figure, panels


def style_panel(
    axes: Axes, gridlines: Literal["x", "both"] = "both", linewidth: float = 0.8
) -> None:
    """Give a panel the grid and frame of all figures."""
    axes.grid(axis=gridlines, color="#e5e5e5", linewidth=linewidth)
    axes.set_axisbelow(True)
    axes.spines[["top", "right"]].set_visible(False)


def titled_figure(title: str, page: Page) -> PageFigure:
    """Return an empty figure with this title."""
    show_in_notebooks()
    figure = PageFigure(layout="constrained")
    figure.page = page
    is_for_screen = page.files is IMAGES
    if is_for_screen:  # In a paper, the caption replaces the title.
        # A character of the title's large font is about `font_size` / 100 inches wide.
        line_length = int(100 * page.width / page.font_size)
        suptitle = figure.suptitle(textwrap.fill(title, line_length), fontsize="large")
        suptitle.set_parse_math(False)
    return figure


def _resize(figure: PageFigure, text_lines: float) -> None:
    """Resize a figure to fit its panels and the given number of text lines."""
    page = figure.page
    panel_rows = 1 if page.horizontal else 2
    height = page.font_size * (page.panel_height * panel_rows + LINE_HEIGHT * text_lines)
    figure.set_size_inches(page.width, height)


def mean_band(axes: Axes, grouped: Any, unit: float, **look: Any) -> None:
    """Plot the mean of each pandas group as a line, with a band of one standard deviation.

    Values are multiplied by `unit`, such as 100 for percentages. `look` is passed to `axes.plot`.
    """
    mean = unit * grouped.mean()
    draw_band(axes, mean.index, mean, unit * grouped.std(ddof=1), **look)


def _labelled_artists(axes: Axes) -> list[Artist]:
    """Return the plot elements that belong in the legend, even if their label starts with "_"."""
    artists: list[Any] = [*axes.lines, *axes.patches, *axes.collections, *axes.containers]
    # Matplotlib gives these labels to elements that have none.
    automatic = r"(_child\d+|_container\d+|_nolegend_)?"
    return [artist for artist in artists if not re.fullmatch(automatic, artist.get_label() or "")]


def add_legend(parent: Figure | Axes, axes: Axes, **options: Any) -> Legend:
    """Add a legend for the lines in `axes` to `parent`, without parsing labels as math text."""
    handles = _labelled_artists(axes)
    handles.sort(key=lambda handle: legends.position(str(handle.get_label())))
    entries = [(handle, legends.printed(str(handle.get_label()))) for handle in handles]
    legend = legend_of(parent, entries, **options)
    for text in (legend.get_title(), *legend.get_texts()):
        text.set_parse_math(False)
    return legend


def legend_of(
    parent: Figure | Axes, entries: Sequence[tuple[Artist, str]], **options: Any
) -> Legend:
    """Add a legend of (plot element, label) pairs. `options` are those of `parent.legend`."""
    handles = [handle for handle, _ in entries]
    # The texts are set afterwards, because `legend` drops labels that start with an underscore.
    legend = parent.legend(handles, ["label"] * len(handles), **options)
    for text, (_, label) in zip(legend.get_texts(), entries, strict=True):
        text.set_text(label)
    return legend


def finish(figure: PageFigure, axes: Axes, title: str, note: str) -> PageFigure:
    """Complete a figure by adding a legend below its panels, and return the figure.

    The legend lists the lines in `axes`, with the heading `title` and an optional warning `note`.
    """
    page = figure.page
    # A character of the heading's small font is about `font_size` / 150 inches wide.
    heading_line_length = 150 * page.width / page.font_size
    entry_line_length = 0.8 * heading_line_length  # The entries have a larger font.
    labels = [legends.printed(str(handle.get_label())) for handle in _labelled_artists(axes)]
    # Beside its label, an entry's marker and the gaps take as much room as 8 characters.
    entry_length = max(map(len, labels), default=0) + 8
    columns = max(1, int(entry_line_length / entry_length))
    heading_lines = [
        line for text in (title, note) for line in textwrap.wrap(text, int(heading_line_length))
    ]
    entry_lines = math.ceil(len(labels) / columns)
    _resize(figure, text_lines=entry_lines + len(heading_lines))
    legend = add_legend(
        figure,
        axes,
        loc="outside lower center",
        ncols=columns,
        frameon=False,
        title="\n".join(heading_lines) or None,
        title_fontsize="small",
    )
    if note:
        legend.get_title().set_color("#b00020")  # red
    return figure


def save(figure: PageFigure, path_stem: files.Place) -> list[str]:
    """Save a figure and return the paths of the files.

    For the screen, this writes `<path_stem>.png`, 1200 pixels wide, and `.svg`. For print, it
    writes `.pdf` or `.column.pdf` instead.
    """
    folder, name = _split_path(os.fspath(path_stem))
    paths = []
    layout_engine = figure.get_layout_engine()
    try:
        for extension, metadata in figure.page.files.items():
            buffer = io.BytesIO()
            file_format = extension.rpartition(".")[2]  # "column.pdf" has the format "pdf".
            dpi = _PNG_WIDTH / figure.get_figwidth()
            # A fixed salt makes SVG files reproducible, and font type 42 embeds TrueType fonts.
            with rc_context({"svg.hashsalt": "fedscale", "pdf.fonttype": 42}):
                figure.savefig(buffer, format=file_format, metadata=metadata, dpi=dpi)
            paths.append(files.write_bytes(folder, f"{name}.{extension}", buffer.getvalue()))
            # The layout takes longer than the drawing, so the next format keeps it.
            figure.set_layout_engine(None)
    finally:
        figure.set_layout_engine(layout_engine)
    return paths


def _split_path(path: str) -> tuple[str, str]:
    """Split a path or URI into folder and file name. A URI's query stays with the folder."""
    base, mark, query = path.partition("?")
    if "://" in base:
        folder, name = os.path.split(base)
        return folder + mark + query, name
    folder, name = os.path.split(path)
    return folder or ".", name


def show_in_notebooks() -> None:
    """Register a PNG formatter with IPython, if it is running.

    IPython otherwise displays figures only after `%matplotlib inline` or a call to pyplot.
    """
    get_ipython = getattr(sys.modules.get("IPython"), "get_ipython", None)
    shell = get_ipython() if get_ipython else None
    if shell is None:
        return
    formatter = shell.display_formatter.formatters["image/png"]
    if Figure not in formatter.type_printers:
        formatter.for_type(Figure, _png)


def _png(figure: Figure) -> bytes:
    buffer = io.BytesIO()
    figure.savefig(buffer, format="png", dpi=_PNG_WIDTH / figure.get_figwidth())
    return buffer.getvalue()
