"""Interpret the cells of a small text table: its comments, header and numbers."""

from __future__ import annotations

import re
from collections.abc import Callable
from typing import NamedTuple

from fedscale.data.custom.tables.parsing import PLAIN_NUMBER

Line = tuple[int, list[str]]
"""A line number and the cells of that line."""
_ERROR_VALUE = (
    r"#(?:"
    r"(?i:n/?[advb])"  # "not available" in several languages, such as #N/A or #NV
    r"|\w/\w"  # the same in other alphabets
    r"|[^\s#a-z,;]+[!?]"  # a code in capitals that ends with ! or ?, such as #DIV/0! or #WERT!
    r"|#{2,}(?=[,;\t])"  # a cell such as ###, whose number was too wide for its column
    r")"
    r'(?![^\s,;"])'  # A space, delimiter or quotation mark must follow, unless the text ends.
)
"""Matches a spreadsheet's error value, which starts with # but is not a comment."""
COMMENT = re.compile(rf'\s*"?(?!{_ERROR_VALUE})(#|sep=)')
"""Matches a line that starts with # or with Excel's sep=, unless the # starts an error value."""
_MAX_NUMBER_LENGTH = 400
"""A longer cell is no number. Matching it against the pattern would take quadratic time."""
_MAX_HEADER_LINES = 20
"""The header is sought among this many lines."""
_MAX_NAMED_LINES = 3
"""A note on skipped lines gives the numbers of at most this many of them."""


class TextTable(NamedTuple):
    """A text table: its header ([] if it has none), its rows, and notes on ignored lines."""

    header: list[str]
    rows: list[Line]
    notes: list[str]


def to_number(cell: str) -> float | None:
    """Return the number in a cell, which may have a decimal comma, or None."""
    if len(cell) > _MAX_NUMBER_LENGTH:
        return None
    # Remove thousands separators, as in 1 000 or 1'000, and normalize the comma and the minus sign.
    text = re.sub(r"[\s'’](?=\d{3}\b)", "", cell).replace(",", ".").replace("−", "-")
    return float(text) if re.fullmatch(PLAIN_NUMBER, text) else None


def split_header(
    lines: list[Line],
    is_header: Callable[[list[str]], object],
    parse: Callable[[str], float | None] = to_number,
) -> TextTable:
    """Separate the header, titles and comments of a text table from its rows.

    The header is sought above the first row of numbers; see `_find_header`.

    Args:
        lines: the lines of the file.
        is_header: returns whether a line's cells are column names that the caller recognizes.
        parse: returns the number that a cell stands for, or None.
    """
    rows = [(lineno, cells) for lineno, cells in lines if not COMMENT.match(cells[0])]
    comments = [(lineno, cells) for lineno, cells in lines if COMMENT.match(cells[0])]
    _, last_cells = rows[-1]
    width = len(last_cells)  # The last row is data, so it gives the number of columns.

    def count_numbers(cells: list[str]) -> int:
        return sum(parse(cell) is not None for cell in cells)

    leading = rows[:_MAX_HEADER_LINES]
    data_start = _first_data_line(leading, count_numbers)
    rows_above = [(lineno, cells) for lineno, cells in leading if lineno < data_start]
    comments_above = [
        (lineno, _uncommented(cells, width)) for lineno, cells in comments if lineno < data_start
    ]
    header_lineno, header = _find_header(rows_above, comments_above, is_header, count_numbers)

    # The user is told about titles, and about comments that may have been meant as data.
    skipped = [
        f"line {lineno} precedes the header" for lineno, _ in rows_above if lineno < header_lineno
    ]
    for lineno, cells in comments:
        fits_table = lineno > header_lineno and len(cells) == width
        # In "#1,20,30", the # may be part of a name. A cell with only a # clearly starts a comment.
        if fits_table and count_numbers(cells[1:]) and cells[0] != "#":
            skipped.append(f"line {lineno} starts with #")

    # Repetitions of the header are not data.
    body = [(lineno, cells) for lineno, cells in rows if lineno > header_lineno and cells != header]
    return TextTable(header, body, _skipped_notes(skipped))


def _first_data_line(leading: list[Line], count_numbers: Callable[[list[str]], int]) -> int:
    """Return the line number of the first row with at least two numbers.

    If the `leading` rows have no such row, the data is taken to start after them.
    """
    for lineno, cells in leading:
        if count_numbers(cells) > 1:
            return lineno
    last_lineno, _ = leading[-1]
    return last_lineno + 1


def _find_header(
    rows: list[Line],
    comments: list[Line],
    is_header: Callable[[list[str]], object],
    count_numbers: Callable[[list[str]], int],
) -> Line:
    """Return the header among the rows and comments above the data, or (0, []) if there is none.

    In order of preference, the header is:

    1. the last row that `is_header` accepts;
    2. the last comment that it accepts, because `numpy.savetxt` writes the header as a comment;
    3. the last row without a number.
    """
    recognized_comments = [(lineno, cells) for lineno, cells in comments if is_header(cells)]
    recognized_rows = [(lineno, cells) for lineno, cells in rows if is_header(cells)]
    if recognized_rows:
        return recognized_rows[-1]
    if recognized_comments:
        return recognized_comments[-1]
    rows_of_words = [(lineno, cells) for lineno, cells in rows if not count_numbers(cells)]
    return rows_of_words[-1] if rows_of_words else (0, [])


def _uncommented(cells: list[str], width: int) -> list[str]:
    """Remove the # from a comment's cells, given the table's number of columns, `width`."""
    first = cells[0].lstrip("# ")
    if first:  # ["# a", "b"] becomes ["a", "b"].
        return [first, *cells[1:]]
    if len(cells) == width:  # In a table of three columns, ["#", "a", "b"] becomes ["", "a", "b"].
        return ["", *cells[1:]]
    return cells[1:]  # In a table of two columns, it becomes ["a", "b"].


def _skipped_notes(skipped: list[str]) -> list[str]:
    """Return one note that names the first skipped lines, or none if no line was skipped."""
    if not skipped:
        return []
    note = ", ".join(f"{text} and is ignored" for text in skipped[:_MAX_NAMED_LINES])
    if len(skipped) > _MAX_NAMED_LINES:
        note += f", as are {len(skipped) - _MAX_NAMED_LINES:,} more lines"
    return [note]
