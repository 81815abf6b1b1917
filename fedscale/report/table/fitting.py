"""Print a table so that it fits the terminal without breaking or shortening any number.

Rich narrows the widest columns first, whatever they hold, and so splits "53.1 ± 4.1" over lines.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from typing import NamedTuple

from rich.cells import cell_len
from rich.console import Console
from rich.table import Column, Table
from rich.text import Text

from fedscale.core.containers.context import set_temporarily
from fedscale.report.table.markup import to_text
from fedscale.report.table.model import TextTable
from fedscale.report.table.typesetting import findings, for_terminal

_NUMBER = re.compile(r"\*?[-+−]?\d")
"""The start of a cell that holds a number. A star marks a significant difference."""
_PADDING = 3
"""The characters that a column needs besides its text: a space on each side, and one border."""
_held_legends: ContextVar[list[str] | None] = ContextVar("held_legends", default=None)


class _Sized(NamedTuple):
    """A column, with the widths at which more and more of it stays on one line."""

    column: Column
    minimum: int
    """Every number and every word fits."""
    whole_cells: int
    """Every cell fits on one line."""
    whole_heading: int
    """Every line of the heading fits."""


def print_table(console: Console, text_table: TextTable) -> None:
    """Print a table. Columns that do not fit continue below, beside the rows' names or numbers."""
    table = for_terminal(text_table)
    optional = text_table.optional
    columns = [
        _measure(column, console.width)
        for column in table.columns
        if str(column.header) not in optional or not _is_empty(column)
    ]
    # Optional columns are dropped from the right until the table fits.
    for index in reversed(range(len(columns))):
        if str(columns[index].column.header) in optional and _min_width(columns) > console.width:
            del columns[index]

    num_stubs = len(text_table.stubs)
    if _min_width(columns) > console.width and _repeats_method_of_title(text_table):
        del columns[0]
        num_stubs -= 1

    # In a file, each paragraph stays on one line, so that it can be searched.
    soft_wrap = not console.is_terminal
    if table.title:
        console.print(table.title, soft_wrap=soft_wrap)
    for block in _blocks(columns, num_stubs, console.width):
        console.print(_with_fixed_widths(table, block, console.width))
    for line in findings(text_table):
        console.print(Text(line), soft_wrap=soft_wrap)
    legend = to_text(text_table.legend or text_table.printed().caption)
    if (held := _held_legends.get()) is not None:
        held.append(legend)
    else:
        _print_legend(console, legend)


@contextmanager
def legends_last(console: Console) -> Iterator[None]:
    """Print the tables' legends at the end of the block, so that its warnings precede them."""
    held: list[str] = []
    with set_temporarily(_held_legends, held):
        yield
    for legend in dict.fromkeys(held):
        # The legend of a further table is often a part of the first one's.
        if not any(legend in other and legend != other for other in held):
            _print_legend(console, legend)


def _print_legend(console: Console, legend: str) -> None:
    console.print(Text(legend, "table.caption"), soft_wrap=not console.is_terminal)


def _repeats_method_of_title(table: TextTable) -> bool:
    """Return whether all rows have one method without a mark, which the title also names."""
    if len(table.stubs) < 2 or table.stubs[0] != "method":
        return False
    names = {row[0].text + row[0].suffix for row in table.printed().rows}
    return len(names) == 1 and names.pop() in table.title


def _is_empty(column: Column) -> bool:
    return all(str(cell) in ("", "–") for cell in column.cells)


def _measure(column: Column, width: int) -> _Sized:
    cells = [str(cell) for cell in column.cells]
    heading = str(column.header)
    words = [word for text in (heading, *cells) for word in text.split()]
    if column.no_wrap:  # A method's name counts as one word.
        words += cells
    numbers = [cell for cell in cells if _NUMBER.match(cell) and not column.no_wrap]
    # A very long word, such as a path, is folded to leave room for the scores.
    minimum = max(min(_longest(words), width // 2), _longest(numbers), 1)
    return _Sized(column, minimum, _longest(cells), _longest(heading.split("\n")))


def _longest(texts: Sequence[str]) -> int:
    return max(map(cell_len, texts), default=0)


def _min_width(columns: Sequence[_Sized]) -> int:
    return sum(column.minimum + _PADDING for column in columns) + 1  # 1 for the last border


def _blocks(columns: list[_Sized], num_stubs: int, width: int) -> list[list[_Sized]]:
    """Split the columns into blocks that fit, each of which starts by identifying the rows."""
    if _min_width(columns) <= width:
        return [columns]
    stubs = _short_identifiers(columns[:num_stubs], width)
    if not stubs:
        stubs = [_row_numbers(len([*columns[0].column.cells]), width)]
        columns = [*stubs, *columns]
    blocks = [list(stubs)]
    for column in columns[len(stubs) :]:
        has_values = len(blocks[-1]) > len(stubs)
        if has_values and _min_width([*blocks[-1], column]) > width:
            blocks.append(list(stubs))
        blocks[-1].append(column)
    return blocks


def _short_identifiers(stubs: list[_Sized], width: int) -> list[_Sized]:
    """Return the stubs that every block repeats, or [] if the rows need too many of them."""
    if len(stubs) == 1 or _min_width(stubs) <= width // 2:
        return stubs
    for count in range(1, len(stubs)):
        leaves_room = count == 1 or _min_width(stubs[:count]) <= width // 2
        if leaves_room and _are_distinct(stubs[:count]):
            return stubs[:count]
    return []


def _are_distinct(columns: Sequence[_Sized]) -> bool:
    rows = [*zip(*(map(str, sized.column.cells) for sized in columns), strict=True)]
    return len(set(rows)) == len(rows)


def _row_numbers(num_rows: int, width: int) -> _Sized:
    table = Table(Column("#", justify="right"))
    for number in range(1, num_rows + 1):
        table.add_row(str(number))
    return _measure(table.columns[0], width)


def _widths(block: Sequence[_Sized], width: int) -> list[int]:
    """Return the columns' widths. Spare room goes first to the cells, and then to the headings."""
    widths = [column.minimum for column in block]
    spare = max(0, width - _min_width(block))
    for_cells = [column.whole_cells for column in block]
    for_headings = [column.whole_heading for column in block]
    for wanted in (for_cells, for_headings):
        for index, wanted_width in enumerate(wanted):
            added = min(spare, max(0, wanted_width - widths[index]))
            widths[index] += added
            spare -= added
    return widths


def _with_fixed_widths(table: Table, block: Sequence[_Sized], width: int) -> Table:
    """Return the part of a table that has the columns `block`."""
    part = Table()
    for sized, column_width in zip(block, _widths(block, width), strict=True):
        column = sized.column
        part.add_column(column.header, justify=column.justify, width=column_width, overflow="fold")
    cells_by_row = zip(*(sized.column.cells for sized in block), strict=True)
    for row, cells in zip(table.rows, cells_by_row, strict=True):
        part.add_row(*cells, end_section=row.end_section)
    return part
