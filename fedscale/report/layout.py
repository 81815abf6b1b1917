"""Format summary tables for the terminal and for LaTeX.

`render` turns the result of `sweep_table`, which has one row per configuration, into a Rich table.
Other reports build their Rich tables with `new_table` and `add_row`. `latex` converts any of these
tables to LaTeX.
"""

from __future__ import annotations

from collections.abc import Sequence

import pandas as pd
from rich.table import Table
from rich.text import Text

from fedscale.report._notes import _footnotes
from fedscale.report._summary import _note_columns, _table_caption
from fedscale.report._summary._columns import Column, status_column, value_columns
from fedscale.report._summary._table_caption import (
    SEQUENTIAL_NOTE as SEQUENTIAL_NOTE,  # a released name
)
from fedscale.report._table import _latex
from fedscale.report.escaping import latex_text
from fedscale.report.tables import format_value

WIDE = 110
"""Minimum terminal width for showing the cost columns."""
NARROW = 80
"""Minimum terminal width for showing the consensus error."""


def render(table: pd.DataFrame, title: str = "", width: int = 140) -> Table:
    """Format a sweep's summary as a Rich table for a terminal, with the best mean score in bold.

    Metrics that no run recorded are omitted. Narrow tables omit secondary columns as well.
    """
    names = [format_value(name) for name in table["name"]]
    # A footnote says how a row's training effort differs from the baseline's. Its mark, a letter,
    # follows the row's name.
    marks, footnotes = _footnotes.write(_note_columns.from_columns(table), names)
    method = Column("method", list(map(_footnotes.marked, names, marks)))
    values = value_columns(table, with_consensus=width >= NARROW, with_costs=width >= WIDE)
    shown = [method, *values]
    caption = "\n".join([_table_caption.caption(table), *footnotes])
    rich_table = new_table(title, caption, [column.heading for column in shown])
    if not_completed := status_column(table):
        shown.append(not_completed)
        rich_table.add_column(not_completed.heading)
    # `reference` marks the baselines that the sweep declares. Their rows come last, and a
    # horizontal rule separates them from the swept ones.
    last_swept = int((~table["reference"]).sum()) - 1
    for index in range(len(table)):
        cells = [column.cells[index] for column in shown]
        add_row(rich_table, *cells, end_section=index == last_swept)
    return rich_table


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
    cells_by_column = [
        [_latex_cell(cell) for cell in (column.header, *column.cells)] for column in table.columns
    ]
    head, *rows = zip(*cells_by_column, strict=True)  # This transposes the columns into rows.
    alignment = "".join("r" if column.justify == "right" else "l" for column in table.columns)
    first_line, *footnotes = _text(table.caption or "").split("\n")
    # LaTeX has no separate title, so its caption is "TITLE. FIRST LINE".
    parts = (_latex_cell(table.title or ""), _latex_cell(first_line))
    caption = ". ".join(filter(None, parts)).removesuffix(".")
    lines = [_latex_row(head), r"    \midrule"]
    for number, (cells, row) in enumerate(zip(rows, table.rows, strict=True), start=1):
        lines.append(_latex_row(cells))
        if row.end_section and number < len(rows):
            lines.append(r"    \midrule")
    body = "\n".join(lines)
    return (
        "% \\usepackage{booktabs}\n"
        f"\\begin{{table}}\n  \\centering\n  \\footnotesize\n  \\caption{{{caption}.}}\n"
        f"  \\begin{{tabular}}{{{alignment}}}\n"
        f"    \\toprule\n{body}\n    \\bottomrule\n  \\end{{tabular}}\n"
        f"{_latex.notes(map(_latex_cell, footnotes))}\\end{{table}}\n"
    )


def _latex_row(cells: tuple[str, ...]) -> str:
    # LaTeX would read a leading "[" or "*" as an argument of the preceding line break or rule.
    guard = "{}" if cells[0].lstrip().startswith(("[", "*")) else ""
    return f"    {guard}{' & '.join(cells)} \\\\"


def _latex_cell(cell: object) -> str:
    content = _text(cell)
    bold = "bold" in (content.style, *(span.style for span in content.spans))
    return f"\\textbf{{{latex_text(content.plain)}}}" if bold else latex_text(content.plain)


def _text(cell: object) -> Text:
    return cell if isinstance(cell, Text) else Text.from_markup(str(cell))
