"""Write a table of text cells as LaTeX, as Markdown or for the terminal.

`markdown`, `for_terminal` and `latex` each write a `TextTable`. Its texts may contain formulas and
citations in the notation of the `markup` module, whose functions `to_markdown`, `to_text` and
`to_latex` convert them.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

from rich.table import Table
from rich.text import Text

from fedscale.report._table import _latex
from fedscale.report._table.markup import plain, to_latex, to_markdown, to_text
from fedscale.report.layout import add_row, new_table

COLUMN_WIDTH = 66
"""The characters that fit across one text column of a two-column paper, if slightly shrunk."""
PAGE_WIDTH = 140
"""The characters that fit across the whole page."""
PAGE_ROWS = 40
"""The rows that fit on a page below a caption."""
_MAX_NOTES = 1500
"""The characters of notes that fit into a float below its table."""
_GAP = 2
"""The space between two columns, in characters."""
_HEADING_WIDTH = 20
"""A longer heading is broken into two lines."""
_SHRINK_TO_FIT = r"\resizebox{\ifdim\width>\linewidth\linewidth\else\width\fi}{!}"
"""LaTeX that scales the following box down to the line width, but never enlarges it."""


class Cell(NamedTuple):
    """The text of a cell, and a suffix that is never bold."""

    text: str
    bold: bool = False
    suffix: str = ""


@dataclass(frozen=True)
class TextTable:
    """A table whose first columns, the stubs, name the rows. All texts may contain `markup`."""

    stubs: Sequence[str]
    headings: Sequence[tuple[str, ...]]
    """The heading of each remaining column, from the top level down, as in ("CIFAR-10", "IID").

    All headings have the same number of levels. A column index in this module refers to this list,
    so the cell of column `i` is `row[len(stubs) + i]`.
    """
    rows: Sequence[Sequence[Cell]]
    caption: str = ""
    notes: Sequence[str] = ()
    """Paragraphs below the table, such as its footnotes."""

    @property
    def flat_headings(self) -> list[str]:
        """One heading for every column, for formats that have a single header row."""
        return [*self.stubs, *(", ".join(filter(None, levels)) for levels in self.headings)]


def markdown(table: TextTable) -> str:
    """Return a Markdown table, followed by its caption."""
    rows = [[to_markdown(heading) for heading in table.flat_headings]]
    rows += [[_markdown_cell(cell) for cell in row] for row in table.rows]
    lines = [f"| {' | '.join(row)} |" for row in rows]
    lines.insert(1, "|---" * len(rows[0]) + "|")
    if table.caption:
        lines += ["", f"*{to_markdown(table.caption)}*"]
    for note in table.notes:
        lines += ["", to_markdown(note)]
    return "\n".join(lines) + "\n"


def _markdown_cell(cell: Cell) -> str:
    text = to_markdown(cell.text)
    return (f"**{text}**" if cell.bold else text) + to_markdown(cell.suffix)


def for_terminal(table: TextTable) -> Table:
    """Return a Rich table."""
    headings = [*table.stubs, *("\n".join(filter(None, levels)) for levels in table.headings)]
    caption = "\n".join(map(to_text, [table.caption, *table.notes]))
    rich_table = new_table("", caption, [*map(to_text, headings)])  # a Rich table without a title
    for column in rich_table.columns[: len(table.stubs)]:
        column.justify = "left"
    for row in table.rows:
        add_row(rich_table, *map(_terminal_cell, row))
    return rich_table


def _terminal_cell(cell: Cell) -> Text:
    style = "bold" if cell.bold else ""
    return Text.assemble((to_text(cell.text), style), to_text(cell.suffix))


def latex(table: TextTable, name: str) -> str:
    """Return LaTeX floats that fit a two-column document; the first has the label `tab:NAME`.

    A table that is too wide for a column spans the page. One that is too wide or too long for a
    page continues in further floats.
    """
    notes = _latex.notes([*map(to_latex, table.notes)])  # small paragraphs, or ""
    # Long notes follow as ordinary text, because a float cannot continue on the next page.
    fits_float = len(notes) <= _MAX_NOTES
    notes_inside = notes if fits_float else ""
    notes_after = "" if fits_float else notes

    floats: list[str] = []
    for columns in _column_blocks(table):
        for first_row in range(0, len(table.rows), PAGE_ROWS):
            rows = table.rows[first_row : first_row + PAGE_ROWS]
            is_first_float = not floats
            if is_first_float:
                caption = f"\\caption{{{to_latex(table.caption)}}}\n  \\label{{tab:{name}}}"
                floats.append(_latex_float(table, columns, rows, caption, notes_inside))
            else:
                caption = f"\\caption{{Continuation of Table~\\ref{{tab:{name}}}.}}"
                floats.append(_latex_float(table, columns, rows, caption, notes=""))
    required_packages = "% \\usepackage{amsmath,amssymb,booktabs,graphicx}\n"
    return required_packages + "".join(floats) + notes_after


def _latex_float(
    table: TextTable,
    columns: Sequence[int],
    rows: Sequence[Sequence[Cell]],
    caption: str,
    notes: str,
) -> str:
    """Return one float with some of a table's columns and rows; `caption` and `notes` are LaTeX."""
    environment = "table" if _width(table, columns) <= COLUMN_WIDTH else "table*"
    body = "\n    ".join(_tabular(table, columns, rows))
    return (
        f"\\begin{{{environment}}}[tp]\n"
        "  \\centering\n"
        f"  {caption}\n"
        "  \\smallskip\n"
        "  \\footnotesize\\setlength{\\tabcolsep}{4pt}\n"
        f"  {_SHRINK_TO_FIT}{{%\n"
        f"    {body}}}\n"
        f"{notes}"
        f"\\end{{{environment}}}\n"
    )


def _heading_lines(heading: str) -> list[str]:
    """Break a long heading at the space nearest to its middle, unless it contains a formula."""
    spaces = [index for index, character in enumerate(heading) if character == " "]
    has_markup = plain(heading) != heading  # `plain` removes the delimiters of formulas.
    if len(heading) <= _HEADING_WIDTH or not spaces or has_markup:
        return [heading]
    middle = min(spaces, key=lambda index: abs(index - len(heading) / 2))
    return [heading[:middle], heading[middle + 1 :]]


def _latex_heading(heading: str) -> str:
    lines = [to_latex(line) for line in _heading_lines(heading)]
    if len(lines) == 1:
        return lines[0]
    upper, lower = lines
    # A nested table of one column stacks the two lines within a cell.
    return rf"\begin{{tabular}}[b]{{@{{}}c@{{}}}}{upper}\\{{}}{lower}\end{{tabular}}"


def _top_level_groups(table: TextTable, columns: Iterable[int]) -> list[tuple[str, list[int]]]:
    """Return each top-level heading together with the adjacent `columns` below it."""
    groups = groupby(columns, key=lambda column: table.headings[column][0])
    return [(top_heading, list(group)) for top_heading, group in groups]


def _width(table: TextTable, columns: Sequence[int]) -> int:
    """Estimate in characters the width of the stubs and of the given other columns."""

    def column_width(cell_index: int, heading: str) -> int:
        """Return the width of a column with this heading and the cells `row[cell_index]`."""
        cells = [row[cell_index] for row in table.rows]
        texts = [*_heading_lines(heading), *(cell.text + cell.suffix for cell in cells)]
        return max(len(to_text(text)) for text in texts) + _GAP

    num_stubs = len(table.stubs)
    width = sum(column_width(index, stub) for index, stub in enumerate(table.stubs))
    # A group is as wide as its top-level heading or as its columns together, whichever is more.
    for top_heading, group in _top_level_groups(table, columns):
        top_width = max(len(to_text(line)) for line in _heading_lines(top_heading)) + _GAP
        widths = [column_width(num_stubs + column, table.headings[column][-1]) for column in group]
        width += max(top_width, sum(widths))
    return width


def _column_blocks(table: TextTable) -> list[list[int]]:
    """Split the columns into blocks that each fit across a page."""
    # The columns below one top-level heading stay together, unless they alone exceed the page.
    inseparable: list[list[int]] = []
    for _, group in _top_level_groups(table, range(len(table.headings))):
        if _width(table, group) <= PAGE_WIDTH:
            inseparable.append(group)
        else:
            inseparable += [[column] for column in group]

    blocks: list[list[int]] = []
    block: list[int] = []
    for columns in inseparable:
        if block and _width(table, block + columns) > PAGE_WIDTH:
            blocks.append(block)
            block = []
        block += columns
    return [*blocks, block]


def _tabular(
    table: TextTable, columns: Sequence[int], rows: Sequence[Sequence[Cell]]
) -> Iterator[str]:
    """Yield the lines of a `tabular` with the stubs and the given other columns."""
    num_stubs = len(table.stubs)
    headings = [table.headings[column] for column in columns]
    alignments = "l" * num_stubs + "c" * len(columns)
    yield f"\\begin{{tabular}}{{{alignments}}}"
    yield r"\toprule"
    num_levels = len(headings[0])
    for level in range(num_levels - 1):
        yield _spanning_header(headings, level, num_stubs)
    lowest_level = [*table.stubs, *(heading[-1] for heading in headings)]
    yield _latex_row([_latex_heading(heading) for heading in lowest_level])
    yield r"\midrule"
    for row in rows:
        shown = (*row[:num_stubs], *(row[num_stubs + column] for column in columns))
        yield _latex_row([_latex_cell(cell) for cell in shown])
    yield r"\bottomrule"
    yield r"\end{tabular}"


def _spanning_header(headings: Sequence[tuple[str, ...]], level: int, num_stubs: int) -> str:
    """Return the header row of an upper level, followed by a rule below each of its labels.

    Adjacent columns share a cell if their headings agree down to this level. At level 0, the
    headings ("A", "x"), ("A", "y") and ("B", "x") give "A" above two columns and "B" above one.
    """
    cells = [""] * num_stubs
    rules = ""
    first_column = num_stubs + 1  # LaTeX counts columns from 1.
    for shared_labels, group in groupby(heading[: level + 1] for heading in headings):
        label = shared_labels[level]
        span = len(list(group))
        last_column = first_column + span - 1
        cells.append(f"\\multicolumn{{{span}}}{{c}}{{{_latex_heading(label)}}}")
        if label:
            rules += f"\\cmidrule(lr){{{first_column}-{last_column}}}"
        first_column = last_column + 1
    return f"{_latex_row(cells)} {rules}"


def _latex_row(cells: Sequence[str]) -> str:
    # LaTeX would read a leading "[", "(" or "*" as an argument of the preceding command.
    guard = "{}" if cells[0].lstrip().startswith(("[", "(", "*")) else ""
    return guard + " & ".join(cells) + r" \\"


def _latex_cell(cell: Cell) -> str:
    text = to_latex(cell.text)
    return (f"\\textbf{{{text}}}" if cell.bold else text) + to_latex(cell.suffix)
