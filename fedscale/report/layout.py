"""Rich tables for custom reports.

`render` formats the result of `sweep_table`. Other tables are built with `new_table` and `add_row`.
`latex` converts any of them to LaTeX. These functions are adapters: the built-in reports build a
`TextTable` and render each format from it.
"""

from __future__ import annotations

from collections.abc import Sequence

import pandas as pd
from rich.table import Table
from rich.text import Text

from fedscale.report.summary.layout import NARROW as NARROW
from fedscale.report.summary.layout import WIDE as WIDE
from fedscale.report.summary.layout import summary_table
from fedscale.report.summary.model import SweepSummary
from fedscale.report.summary.table_caption import SEQUENTIAL_NOTE as SEQUENTIAL_NOTE
from fedscale.report.table import typesetting
from fedscale.report.table.from_rich import from_rich


def render(table: pd.DataFrame, title: str = "", width: int = 140) -> Table:
    """Format a sweep's summary as a Rich table for a terminal, with the best mean score in bold.

    Metrics that no run recorded are omitted. Narrow tables omit secondary columns as well.
    """
    return typesetting.for_terminal(summary_table(SweepSummary.from_frame(table), title, width))


def new_table(title: str, caption: str, headings: Sequence[str]) -> Table:
    """Return an empty Rich table whose headings are shown as plain text, not parsed as markup.

    Numeric columns are right-aligned.
    """
    table = Table(
        title=Text(title, "table.title") if title else None,
        caption=Text(caption, "table.caption"),
        title_justify="left",
        caption_justify="left",
    )
    for heading in headings:
        is_name = heading in ("method", "claim")
        table.add_column(Text(heading), justify="left" if is_name else "right", no_wrap=is_name)
        if not is_name:  # Wrap long headings and values instead of cutting them off.
            table.columns[-1].overflow = "fold"
    return table


def add_row(table: Table, *cells: str | Text, end_section: bool = False) -> None:
    """Append a row whose strings are shown literally, not parsed as Rich markup or emoji codes."""
    literal = (Text(value) if isinstance(value, str) else value for value in cells)
    table.add_row(*literal, end_section=end_section)


def latex(table: Table) -> str:
    """Convert a Rich table to LaTeX, keeping bold cells. The output needs the booktabs package.

    Further lines of the caption are footnotes, which stand below the table.
    """
    return typesetting.plain_latex(from_rich(table))
