"""The sizes and file formats of a report's figures, which `fedscale report --format` selects."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True)
class Page:
    """The size of a figure, and the files to which it is saved."""

    width: float
    """Figure width in inches."""
    font_size: float
    """Font size in points."""
    panel_height: float
    """The height of one panel, in inches per point of font size."""
    horizontal: bool
    """Whether panels are arranged horizontally instead of vertically."""
    files: dict[str, dict[str, None]]
    """The extension of each file to write, with the `metadata` argument of its `savefig` call.

    Matplotlib omits the metadata that is set to None, so that equal results give identical files.
    """


IMAGES = {"png": {"Software": None}, "svg": {"Date": None, "Creator": None}}
"""The files of a figure for the screen, each with the metadata that it omits."""
PRINT = dict.fromkeys(("CreationDate", "Creator", "Producer"))
"""The metadata that PDF files omit."""
SCREEN = Page(width=10.0, font_size=10.0, panel_height=0.43, horizontal=True, files=IMAGES)
PAGES = {
    "png": SCREEN,
    "pdf": Page(
        width=7.16, font_size=7.0, panel_height=0.43, horizontal=True, files={"pdf": PRINT}
    ),
    "pdf-column": Page(
        width=3.5, font_size=7.0, panel_height=0.33, horizontal=False, files={"column.pdf": PRINT}
    ),
}
"""The screen, a paper's full width and one of its columns. Only the first has a title."""
