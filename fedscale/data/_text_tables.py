"""Interpret the cells of a small text table: its comments, header and numbers."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import NamedTuple

Line = tuple[int, list[str]]
"""A line number and the cells of that line."""
_ERROR_VALUE = r'#(?:(?i:n/?[advb])|\w/\w|[^\s#a-z,;]+[!?]|#{2,}(?=[,;\t]))(?![^\s,;"])'
"""Matches a spreadsheet's error value in any language, such as #N/A, #DIV/0! or #WERT!."""
COMMENT = re.compile(rf'\s*"?(?!{_ERROR_VALUE})(#|sep=)')
"""Matches a line that starts with # or with Excel's sep=, unless the # starts an error value."""
_MAX_HEADER_LINES = 20
"""The header is sought among this many lines."""
_MAX_NAMED_LINES = 3


class TextTable(NamedTuple):
    """A text table: its header ([] if it has none), its rows, and notes on ignored lines."""

    header: list[str]
    rows: list[Line]
    notes: list[str]


def to_number(cell: str) -> float | None:
    """Return the number in a cell, which may have a decimal comma, or None."""
    # Spaces and apostrophes before three digits separate thousands.
    text = re.sub(r"[\s'’](?=\d{3}\b)", "", cell).replace(",", ".").replace("−", "-")
    return float(text) if re.fullmatch(r"[-+]?(\d+\.?\d*|\.\d+)([eE][-+]?\d+)?", text) else None


def split_header(
    lines: list[Line],
    is_header: Callable[[list[str]], object],
    parse: Callable[[str], float | None] = to_number,
) -> TextTable:
    """Separate the header, titles and comments of a text table from its rows.

    The header precedes the first row of numbers. It is the last line that `is_header` accepts, or
    else such a comment, as `numpy.savetxt` writes, or else the last line without a number. `parse`
    returns the number that a cell stands for, or None.
    """
    rows = [(lineno, cells) for lineno, cells in lines if not COMMENT.match(cells[0])]
    comments = [(lineno, cells) for lineno, cells in lines if COMMENT.match(cells[0])]
    _, last_cells = rows[-1]
    width = len(last_cells)

    def count_numbers(cells: list[str]) -> int:
        return sum(parse(cell) is not None for cell in cells)

    # The data starts at the first row with at least two numbers, or else after the leading rows.
    leading = rows[:_MAX_HEADER_LINES]
    last_leading_lineno, _ = leading[-1]
    numeric_lines = (lineno for lineno, cells in leading if count_numbers(cells) > 1)
    data_start = next(numeric_lines, last_leading_lineno + 1)
    rows_above = [(lineno, cells) for lineno, cells in leading if lineno < data_start]
    comments_above = [
        (lineno, _uncommented(cells, width)) for lineno, cells in comments if lineno < data_start
    ]

    # The last candidate becomes the header, so a row is preferred to a comment.
    candidates = [
        (lineno, cells) for lineno, cells in (*comments_above, *rows_above) if is_header(cells)
    ]
    if not candidates:
        candidates = [(lineno, cells) for lineno, cells in rows_above if not count_numbers(cells)]
    header_lineno, header = candidates[-1] if candidates else (0, [])

    skipped = [
        f"line {lineno} precedes the header" for lineno, _ in rows_above if lineno < header_lineno
    ]
    for lineno, cells in comments:
        # A comment that looks like a row of data may have been meant as one.
        fits_table = lineno > header_lineno and len(cells) == width
        if fits_table and count_numbers(cells[1:]) and cells[0] != "#":
            skipped.append(f"line {lineno} starts with #")
    # Repetitions of the header are not data.
    body = [(lineno, cells) for lineno, cells in rows if lineno > header_lineno and cells != header]
    return TextTable(header, body, _skipped_notes(skipped))


def _uncommented(cells: list[str], width: int) -> list[str]:
    """Remove the # from a comment's cells, given the table's number of columns, `width`."""
    first = cells[0].lstrip("# ")
    # A cell with only a # heads a column if the comment is as wide as the table.
    if first or len(cells) == width:
        return [first, *cells[1:]]
    return cells[1:]


def _skipped_notes(skipped: list[str]) -> list[str]:
    """Return one note that names the first skipped lines, or none if no line was skipped."""
    if not skipped:
        return []
    note = ", ".join(f"{text} and is ignored" for text in skipped[:_MAX_NAMED_LINES])
    if len(skipped) > _MAX_NAMED_LINES:
        note += f", as are {len(skipped) - _MAX_NAMED_LINES:,} more lines"
    return [note]
