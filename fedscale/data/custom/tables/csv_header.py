"""Find the delimiter and the header row of a CSV file, and the line on which its data begins.

A table may start below some titles, and may have no header at all. The known names are the column
names that are expected in the header, such as "label". Names are compared by their `name_key`,
which ignores case and spacing.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Sequence
from io import StringIO
from statistics import mode
from typing import NamedTuple

from fedscale.data.custom.table import (
    TEXT_COLUMNS,
    BadDataError,
    join_first,
    name_key,
)
from fedscale.data.custom.text import conversations
from fedscale.data.size_limits import MAX_ROW_BYTES, check_columns, check_names

NUMBER = re.compile(r"[-+]?[\d.,'’ \u00a0\u202f]*\d[.,]?([eE][-+]?\d+)?\s*%?")
"""Matches a number in any common format, such as -1.5e3, 1'000, 1 234,5 or 12 %."""
_PLAIN_NUMBER = re.compile(r"[-+]?(\d*[.,])?\d+([eE][-+]?\d+)?")
"""Matches a number without thousands separators or a unit, such as 12, 1,5 or -1.5e3."""


class Structure(NamedTuple):
    """The structure of a delimited file."""

    separator: str
    names: list[str]
    """The column names, which are "1", "2", … if the file has no header."""
    lines_above_body: int
    """The number of lines before the first row of data."""
    title_count: int
    """The number of non-empty rows above the table, such as titles."""
    has_header: bool


def detect_structure(text: str, known: set[str], sniff_length: int) -> Structure:
    """Detect the delimiter and the header row of a CSV file.

    Args:
        text: the content of the file, or a start that covers its `leading_lines`.
        known: column names that identify the header row.
        sniff_length: the number of leading characters to examine.
    """
    beginning = leading_lines(text, sniff_length)
    excel_hint = re.match(r'"?sep=(.)"?\n', beginning)  # Excel may write a first line such as sep=;
    separator = excel_hint[1] if excel_hint else _detect_separator(beginning)
    rows, last_lines = _split_rows(beginning, separator)

    top_index, below = _find_top_row(rows, known)
    top_row = rows[top_index]
    typical_width = mode(len(row) for row in below or [top_row])
    width = max(len(top_row), typical_width)
    has_header = not _is_data(top_row, below, known)
    if not has_header:  # The columns are numbered.
        names = [str(number + 1) for number in range(width)]
        first_data_row = top_index
    else:
        names = _padded_names(top_row, below, width)
        check_names(names)
        first_data_row = top_index + 1

    # The body begins after the line on which the preceding row ends.
    lines_above_body = last_lines[first_data_row - 1] if first_data_row else 0

    title_count = sum(any(row) for row in rows[:top_index])
    if excel_hint:  # The hint was counted, but it is not a title.
        title_count -= 1
    return Structure(separator, names, lines_above_body, title_count, has_header)


def leading_lines(text: str, length: int) -> str:
    """Return the whole lines among a text's first `length` characters.

    If even the first line is longer, the lines that would fit into the longest row are returned.
    """
    for end in (length, MAX_ROW_BYTES + 1):
        if len(text) <= end:
            break
        if last_break := text.rfind("\n", 0, end) + 1:
            return text[:last_break]
    return text


def _detect_separator(beginning: str) -> str:
    """Return the delimiter that splits the most rows into the same number of columns."""
    if name_key(beginning.partition("\n")[0]) in conversations.CHAT_COLUMNS:
        return "\t"  # The only column holds lists of messages, whose commas are not delimiters.
    best = ","
    best_share = 0.0
    for candidate in "\t;|,":
        if candidate not in beginning:
            continue
        # Count how many rows have each number of columns if `candidate` is the delimiter.
        rows_by_width = Counter(
            len(row) for row in csv.reader(StringIO(beginning), delimiter=candidate) if row
        )
        row_count = rows_by_width.total()
        rows_by_width.pop(1, None)  # Rows with one column do not contain the candidate.
        if not rows_by_width:
            continue
        share = max(rows_by_width.values()) / row_count
        if share > best_share:
            best = candidate
            best_share = share
    return best


def _split_rows(text: str, separator: str) -> tuple[list[list[str]], list[int]]:
    """Return the cells of each row, and the number of the line on which each row ends.

    Lines count from 1. A row has several lines if a quoted cell contains a line break.
    """
    rows = []
    last_lines = []
    reader = csv.reader(StringIO(text), delimiter=separator, skipinitialspace=True)
    for row in reader:
        check_columns(len(row), f"line {reader.line_num:,}")
        rows.append([cell.strip().removeprefix("\ufeff") for cell in row])
        last_lines.append(reader.line_num)
    return rows, last_lines


def _find_top_row(rows: list[list[str]], known_names: set[str]) -> tuple[int, list[list[str]]]:
    """Return the index in `rows` at which the table starts, and the table's rows below that one.

    Rows that fill only a few cells, as titles do, are ignored. The first 20 other rows are searched
    for a known column name. If none of them has one, the table starts at the first of them.
    """
    table_indices = _find_table_rows(rows, known_names)

    def rows_below(top: int) -> list[list[str]]:
        return [rows[index] for index in table_indices if index > top]

    for index in table_indices[:20]:
        below = rows_below(index)
        if _is_known_header(rows[index], below, known_names):
            return index, below
    return table_indices[0], rows_below(table_indices[0])


def _find_table_rows(rows: list[list[str]], known_names: set[str]) -> list[int]:
    """Return the indices of the table's rows, which fill more cells than titles and footnotes."""
    num_filled_by_row = [len(row) - row.count("") for row in rows]
    nonzero_counts = [count for count in num_filled_by_row if count]
    if not nonzero_counts:
        raise BadDataError("the file is empty; provide a header row and one row per sample")
    # A row of the table fills at least two cells, and at least 60 % as many as a typical row.
    min_filled = max(2, 0.6 * mode(nonzero_counts))
    table_indices = [index for index, count in enumerate(num_filled_by_row) if count >= min_filled]
    if table_indices:
        return table_indices
    # A single column is a table only if its name is recognized.
    first_row = next(row for row in rows if any(row))
    if name_key(first_row[0]) in {*TEXT_COLUMNS, *conversations.CHAT_COLUMNS, *known_names}:
        return [index for index, count in enumerate(num_filled_by_row) if count]
    raise BadDataError(
        f"the file has only one column ({join_first(first_row)[:60]!r}); separate the columns "
        "with commas, tabs or semicolons, or name the column 'text' if it holds plain texts"
    )


def _is_known_header(
    cells: Sequence[str], below: Sequence[Sequence[str]], known_names: set[str]
) -> bool:
    """Return whether the row `cells` is recognized as the header by a known column name."""
    # A column name must not recur below the header. Concatenated files repeat their whole header,
    # however, so the exact copies of a row are disregarded if that row has no numbers.
    has_numbers = any(map(NUMBER.fullmatch, cells))
    other_rows = below if has_numbers else _without_copies(cells, below)
    return _has_known_name(cells, other_rows, known_names)


def _is_data(cells: Sequence[str], below: Sequence[Sequence[str]], known_names: set[str]) -> bool:
    """Return whether a table's top row, `cells`, holds data rather than column names.

    `below` holds the following rows. The first of the numbered rules that applies decides.
    """
    numbers = [cell for cell in cells if _PLAIN_NUMBER.fullmatch(cell)]
    words = set(cells) - set(numbers)
    # 1. The numbers 0, 1, 2, … are the default column names of pandas, and so a header.
    default_names = [str(n) for n in range(len(numbers))]
    if numbers and numbers == default_names:
        return False

    # The later rules look for cells that recur below the row. If the row has a recognized column
    # name, its exact copies are the headers of concatenated files, and so do not count.
    has_column_name = any(name_key(word) in {*known_names, *TEXT_COLUMNS} for word in words)
    other_rows = _without_copies(cells, below) if has_column_name else below
    repeated_columns = {
        column
        for row in other_rows
        for column, (cell, other) in enumerate(zip(cells, row, strict=False))
        if cell == other
    }
    recurring = [cells[column] for column in repeated_columns if cells[column]]
    filled = [cell for cell in cells if cell]

    # 2. Values recur in their columns, whereas names do not. The row "red,small,yes" is thus data
    # if at least two of its three cells occur again below it.
    if 2 * len(recurring) > len(filled):
        return True
    # 3. A row without numbers, such as "height,weight,species", is a header.
    if not numbers:
        return False
    # 4. A row with a known name, such as "2019,2020,label", is a header.
    if _has_known_name(cells, other_rows, known_names):
        return False
    # 5. A row such as "5.1,setosa" is data if one of its words recurs, as a class name does.
    if any(cell in words for cell in recurring):
        return True
    # 6. Any other row is data if it has mostly numbers.
    return len(numbers) > len(cells) / 2


def _has_known_name(
    cells: Sequence[str], below: Sequence[Sequence[str]], known_names: set[str]
) -> bool:
    """Return whether a row has a known column name, such as "label", that is not a value.

    A cell is a value if it recurs in its column in the rows `below`. For example, "y" may be the
    name of the labels, but it is a value in a column that is full of "y" and "n".
    """
    return any(
        name_key(cell) in known_names and not _recurs(cell, column, below)
        for column, cell in enumerate(cells)
    )


def _recurs(cell: str, column: int, below: Sequence[Sequence[str]]) -> bool:
    """Return whether a cell's text occurs again in its column of the rows `below`."""
    # Unlike an index, a slice also works on a row that is too short.
    return any(row[column : column + 1] == [cell] for row in below)


def _without_copies(cells: Sequence[str], below: Sequence[Sequence[str]]) -> list[Sequence[str]]:
    """Return the rows `below`, without those that equal the row `cells`."""
    return [row for row in below if row != cells]


def _padded_names(header: list[str], below: list[list[str]], width: int) -> list[str]:
    """Return `width` column names, with "" for the columns that the header does not cover."""
    padding = [""] * (width - len(header))
    # R writes row names as the first column, without a name in the header. Every row is then longer
    # than the header, and not merely because it ends with a delimiter.
    has_row_names = below and all(len(row) > len(header) and row[-1] for row in below)
    return [*padding, *header] if has_row_names else [*header, *padding]


def is_numbering(names: Sequence[str]) -> bool:
    """Return whether the column names are just consecutive numbers, starting at 0 or 1."""
    named = [name for name in names if name]
    return any(named == [str(first + n) for n in range(len(named))] for first in (0, 1))
