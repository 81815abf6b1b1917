"""Render a `TextTable` for the terminal, or as Markdown, HTML or CSV. `floats` renders LaTeX."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from html import escape
from itertools import groupby

import pandas as pd
from rich.table import Table
from rich.text import Text

from fedscale.report.escaping import csv_text
from fedscale.report.figures import legends
from fedscale.report.table.markup import to_markdown, to_text
from fedscale.report.table.model import ROW_CAVEATS, SEPARATOR, TABLE_CAVEATS, Cell, TextTable


def markdown(table: TextTable) -> str:
    """Return a Markdown table, followed by its caption."""
    table = table.printed()
    rows = [[to_markdown(heading) for heading in table.flat_headings]]
    rows += [[_markdown_cell(cell) for cell in row] for row in table.rows]
    lines = [f"| {' | '.join(row)} |" for row in rows]
    lines.insert(1, "|---" * len(rows[0]) + "|")
    if table.caption:
        lines += ["", f"*{to_markdown(table.caption)}*"]
    for note in table.notes:
        lines += ["", to_markdown(note.replace("\n", " "))]
    return "\n".join(lines) + "\n"


def _markdown_cell(cell: Cell) -> str:
    text = to_markdown(cell.text)
    return (f"**{text}**" if cell.bold else text) + to_markdown(cell.suffix)


def for_terminal(table: TextTable) -> Table:
    """Return a Rich table, in which no text is parsed as Rich markup."""
    table = table.printed()
    rich_table = Table(
        title=Text(to_text(table.title), "table.title") if table.title else None,
        caption=Text(_text_below(table), "table.caption"),
        title_justify="left",
        caption_justify="left",
    )
    headings = [*table.stubs, *("\n".join(filter(None, levels)) for levels in table.headings)]
    for index, heading in enumerate(headings):
        rich_table.add_column(
            Text(to_text(heading)),
            justify="left" if table.is_left_aligned(index) else "right",
            no_wrap=heading == "method",
            overflow="fold",
        )
    for index, row in enumerate(table.rows):
        rich_table.add_row(*map(_terminal_cell, row), end_section=index in table.rules_after)
    return rich_table


def _terminal_cell(cell: Cell) -> Text:
    text = Text(to_text(cell.text), "bold" if cell.bold else "")
    return Text.assemble(text, to_text(cell.suffix)) if cell.suffix else text


def _text_below(table: TextTable) -> str:
    return "\n".join(map(to_text, [table.caption, *table.notes]))


def findings(table: TextTable) -> list[str]:
    """Return the lines that directly follow a table on a screen: its footnotes and problems."""
    cell_caveats = table.printed().notes[len(table.notes) :]
    notes = [line for note in table.notes for line in note.split("\n")]
    return [*map(to_text, [*cell_caveats, *notes, *table.problems])]


def for_page(table: TextTable) -> dict[str, object]:
    """Return the JSON data from which the interactive HTML report draws a table."""
    lines = findings(table)
    table = table.printed()
    caption = table.caption
    for problem in table.problems:
        caption = caption.replace(f" {problem}", "")
    return {
        "title": to_text(table.title),
        "findings": lines,
        "caption": to_text(caption),
        "headers": [*map(to_text, table.flat_headings)],
        "rows": [
            [{"text": to_text(cell.text + cell.suffix), "bold": cell.bold} for cell in row]
            for row in table.rows
        ],
    }


def html(table: TextTable) -> str:
    """Return a static HTML table, followed by its caption and notes."""
    table = table.printed()
    parts = ["<div><table><thead>", *_html_header(table), "</thead><tbody>"]
    for row in table.rows:
        parts.append("<tr>")
        for index, cell in enumerate(row):
            tag = "th" if index < len(table.stubs) else "td"
            text = f"<b>{_to_html(cell.text)}</b>" if cell.bold else _to_html(cell.text)
            parts.append(f"<{tag}>{text}{_to_html(cell.suffix)}</{tag}>")
        parts.append("</tr>\n")
    parts.append("</tbody></table></div>")
    parts += [f"<p>{_to_html(text)}</p>" for text in (table.caption, *table.notes)]
    return "".join(parts)


def _html_header(table: TextTable) -> Iterator[str]:
    depth = len(table.headings[0])
    for level in range(depth):
        yield "<tr>"
        if level == 0:
            for stub in table.stubs:
                yield f'<th class="stub" rowspan="{depth}">{_to_html(stub)}</th>'
        # Neighbouring columns that agree down to this level share one cell.
        for labels, group in groupby(heading[: level + 1] for heading in table.headings):
            yield f'<th colspan="{len([*group])}">{_to_html(labels[-1])}</th>'
        yield "</tr>"


def _to_html(text: str) -> str:
    return escape(to_text(text))


def csv(table: TextTable) -> str:
    """Return the table's numbers as CSV, with further columns for any caveats."""
    frame = text_frame(table) if table.data is None else table.data.copy()
    row_caveats = [_row_caveats(table, row) for row in table.rows]
    if any(row_caveats) and ROW_CAVEATS not in frame:
        frame[ROW_CAVEATS] = row_caveats
    if table.caveats:
        frame[TABLE_CAVEATS] = to_text(" ".join(table.caveats))
    return csv_text(legends.with_replaced_marked(frame))


def text_frame(table: TextTable) -> pd.DataFrame:
    """Return the cells' texts as a DataFrame."""
    texts = [[to_text(cell.text + cell.suffix) for cell in row] for row in table.rows]
    return pd.DataFrame(texts, columns=[*map(to_text, table.flat_headings)])


def _row_caveats(table: TextTable, row: Sequence[Cell]) -> str:
    """Join a row's caveats; that of a value follows its column's heading."""
    texts = []
    for index, (heading, cell) in enumerate(zip(table.flat_headings, row, strict=True)):
        prefix = "" if index < len(table.stubs) else f"{heading}: "
        texts += [prefix + caveat for caveat in cell.caveats]
    return to_text(SEPARATOR.join(texts))
