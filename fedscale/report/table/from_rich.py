"""Convert a Rich table to the `TextTable` from which all formats are rendered."""

from __future__ import annotations

from rich.table import Table
from rich.text import Text

from fedscale.report.table.model import Cell, TextTable


def from_rich(table: Table) -> TextTable:
    """Convert the Rich table of a custom report."""
    headings = [_text(column.header).plain for column in table.columns]
    rows = zip(*(map(_cell, column.cells) for column in table.columns), strict=True)
    caption, *notes = _text(table.caption or "").plain.split("\n")
    return TextTable(
        stubs=headings[:1],
        headings=[(heading,) for heading in headings[1:]],
        rows=[*rows],
        caption=caption,
        notes=notes,
        title=_text(table.title or "").plain,
        rules_after=[index for index, row in enumerate(table.rows) if row.end_section],
        left_aligned=[i for i, column in enumerate(table.columns) if column.justify != "right"],
    ).literal()


def _cell(cell: object) -> Cell:
    content = _text(cell)
    styles = (content.style, *(span.style for span in content.spans))
    return Cell(content.plain, bold="bold" in styles)


def _text(cell: object) -> Text:
    return cell if isinstance(cell, Text) else Text.from_markup(str(cell))
