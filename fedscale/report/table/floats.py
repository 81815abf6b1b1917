"""Render a `TextTable` as LaTeX floats."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby

from fedscale.report.table import latex as latex_text
from fedscale.report.table.markup import plain, to_latex, to_text
from fedscale.report.table.model import Cell, TextTable

COLUMN_WIDTH = 66
"""The characters that fit across one text column of a two-column paper, if slightly shrunk."""
PAGE_WIDTH = 155
"""The characters that fit across the whole page, if slightly shrunk."""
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


def latex(table: TextTable, name: str) -> str:
    """Return LaTeX floats that fit a two-column document; the first has the label `tab:NAME`.

    A table that is too wide for a column spans the page. One that is too wide or too long for a
    page continues in further floats.
    """
    table = table.for_paper().printed()
    notes = latex_text.notes([*map(to_latex, table.notes)])  # small paragraphs, or ""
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


def plain_latex(table: TextTable) -> str:
    """Return one unscaled float without a label, which needs only the package booktabs."""
    table = table.for_paper().printed()
    headings = table.flat_headings
    alignment = "".join("l" if table.is_left_aligned(i) else "r" for i in range(len(headings)))
    lines = [r"\toprule", _latex_row([*map(to_latex, headings)]), r"\midrule"]
    for index, row in enumerate(table.rows):
        lines.append(_latex_row([*map(_latex_cell, row)]))
        if index in table.rules_after and index + 1 < len(table.rows):
            lines.append(r"\midrule")
    body = "\n    ".join([*lines, r"\bottomrule"])
    caption = to_latex(". ".join(filter(None, [table.title, table.caption]))).removesuffix(".")
    return (
        "% \\usepackage{booktabs}\n"
        f"\\begin{{table}}\n  \\centering\n  \\footnotesize\n  \\caption{{{caption}.}}\n"
        f"  \\begin{{tabular}}{{{alignment}}}\n    {body}\n  \\end{{tabular}}\n"
        f"{latex_text.notes(map(to_latex, table.notes))}\\end{{table}}\n"
    )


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
    alignments = "l" * num_stubs + "".join(
        _alignment([row[num_stubs + column] for row in rows]) for column in columns
    )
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


def _alignment(cells: Sequence[Cell]) -> str:
    """Return the column type in which the numbers line up, although marks follow some of them."""
    return "l" if any(cell.suffix for cell in cells) else "c"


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
    text = to_latex(re.sub(r"^(\*?)-(?=\d)", r"\1−", cell.text))  # a minus sign, not a hyphen
    return (f"\\textbf{{{text}}}" if cell.bold else text) + to_latex(cell.suffix)
