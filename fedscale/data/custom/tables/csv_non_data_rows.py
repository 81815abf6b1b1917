"""Remove the rows of a CSV table that are not samples, as spreadsheets often contain them.

These are empty rows, a row of units below the header, and totals or footnotes at the end. All
cells are still strings at this stage.
"""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

from fedscale.data.custom.table import (
    join_first,
    name_key,
)
from fedscale.data.custom.tables import parsing
from fedscale.data.custom.tables.csv_header import NUMBER

if TYPE_CHECKING:
    import pyarrow as pa

_TOTAL = re.compile(
    r"(grand )?(total|sum|mean|average|avg|count|std|min|max|summe|gesamt|mittelwert)\b", re.I
)
"""Matches the title of a summary row, in English or German."""
_MAX_FOOTER_ROWS = 20
"""If this many trailing rows look like a footer, they are kept as data after all."""
_NEIGHBOUR_ROWS = 50
"""The number of adjacent rows from which a column is judged to hold numbers."""


def drop_non_data_rows(table: pa.Table, label_keys: set[str]) -> tuple[pa.Table, list[str]]:
    """Drop a CSV table's empty rows, a row of units, and trailing totals or footnotes.

    `label_keys` holds the possible names of the label column. Return the table and warnings about
    the dropped rows.
    """
    table = _drop_empty_rows(table)
    notes = []
    label_index = next(
        (n for n, name in enumerate(table.column_names) if name_key(name) in label_keys), None
    )
    if len(table) > 2 and _starts_with_units(table, label_index):
        notes.append(f"the row below the header is not data and is ignored ({_preview(table, 0)})")
        table = table.slice(1)
    end = _footer_start(table, label_index)
    footer_rows = len(table) - end
    if 0 < footer_rows < _MAX_FOOTER_ROWS:
        notes.append(
            f"the last {footer_rows} rows are totals or have no label, and are ignored "
            f"({_preview(table, end)})"
        )
        table = table.slice(0, end)
    return table, notes


def _drop_empty_rows(table: pa.Table) -> pa.Table:
    import pyarrow.compute as pc

    empty = pc.equal(table[0], "")
    if not pc.any(empty).as_py():  # The first column usually shows that no row is empty.
        return table
    for column in table.columns[1:]:
        empty = pc.and_(empty, pc.equal(column, ""))
    return table.filter(pc.invert(empty))


def _starts_with_units(table: pa.Table, label_index: int | None) -> bool:
    """Return whether the first row holds units, such as "cm" and "kg", rather than data."""
    cells = [column[0].as_py() for column in table.columns]
    lacks_label = label_index is not None and not cells[label_index]
    if lacks_label and not any(map(_has_digits, cells)):
        return True
    # Units are words in all of the numeric columns in which the row has a cell.
    in_numeric_columns = _cells_in_numeric_columns(table, 0, table.slice(1, _NEIGHBOUR_ROWS))
    return bool(in_numeric_columns) and not any(map(_is_number, in_numeric_columns))


def _footer_start(table: pa.Table, label_index: int | None) -> int:
    """Return the index at which the trailing totals and rows without a label begin."""
    # Move up from the end, by at most `_MAX_FOOTER_ROWS` rows. The table's first two rows are
    # never a footer.
    earliest = max(2, len(table) - _MAX_FOOTER_ROWS)
    end = len(table)
    while end > earliest:
        row = end - 1
        cells = [column[row].as_py() for column in table.columns]
        is_total = any(_TOTAL.match(cell) for cell in cells) and _has_word_below_numbers(table, row)
        lacks_label = label_index is not None and not cells[label_index]
        if not is_total and not lacks_label:
            break
        end -= 1
    return end


def _has_word_below_numbers(table: pa.Table, row: int) -> bool:
    """Return whether a row has a word, such as "Total", in a column that has numbers above it."""
    above = table.slice(max(0, row - _NEIGHBOUR_ROWS), min(_NEIGHBOUR_ROWS, row))
    return not all(map(_is_number, _cells_in_numeric_columns(table, row, above)))


def _cells_in_numeric_columns(table: pa.Table, row: int, neighbours: pa.Table) -> list[str]:
    """Return a row's non-empty cells in the columns where the `neighbours` have only numbers."""
    cells = []
    for name, column in zip(neighbours.column_names, neighbours.columns, strict=True):
        cell = table[name][row].as_py()
        if cell and all(map(_is_number, column.to_pylist())):
            cells.append(cell)
    return cells


def _preview(table: pa.Table, row: int) -> str:
    """Return the first non-empty cells of a row, shortened for a message."""
    cells = [column[row].as_py() for column in table.columns]
    return join_first([cell[:40] for cell in cells if cell])


def _has_digits(cell: str) -> bool:
    return any(map(str.isdigit, cell))


def _is_number(cell: str) -> bool:
    """Return whether a cell fits a numeric column: it holds a number or marks a missing value."""
    return cell.lower() in parsing.MISSING or bool(NUMBER.fullmatch(cell))
