"""The limits on the size of a user's tables and files, and the checks that apply them.

Each check costs little, and precedes the step that would spend time or memory on the excess. The
manual's page on limits lists all of them.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING

from rich.filesize import decimal

from fedscale.data.custom.table import BadDataError
from fedscale.data.custom.text.text_limits import MAX_EXAMPLE_BYTES

if TYPE_CHECKING:
    import pyarrow as pa

MAX_COLUMNS = 100_000
"""Each column takes several kilobytes of memory, even in a table with a single row."""
MAX_NAME_LENGTH = 100_000
"""The characters in a column's name, which the name of each of its categories repeats."""
MAX_ROW_BYTES = 16_000_000
"""The size of a row of a CSV file, which must fit into a block of Arrow's parser."""
MAX_SETTINGS_FILE_BYTES = 250_000_000
"""The size of a file of edges or devices: about 15 million edges, or 5 million devices."""
MAX_PADDING_FACTOR = 100
"""How much padding may enlarge data, unless the result has at most `FREELY_PADDED_CELLS`."""
FREELY_PADDED_CELLS = 20_000_000


def check_columns(count: int, place: str) -> None:
    """Raise a BadDataError if `place`, such as "line 1", has too many columns."""
    if count > MAX_COLUMNS:
        raise BadDataError(
            f"{place} has {count:,} columns, but the limit is {MAX_COLUMNS:,}; write one row per "
            "sample, or save so many features as the arrays x and y of an .npz file"
        )


def check_names(names: Sequence[str]) -> None:
    """Raise a BadDataError if a column's name is too long."""
    for number, name in enumerate(names, 1):
        if len(name) > MAX_NAME_LENGTH:
            raise BadDataError(
                f"the name of column {number:,} ({name[:40]!r}) has {len(name):,} characters, but "
                f"the limit is {MAX_NAME_LENGTH:,}; shorten it, or close its quotation mark"
            )


def check_cells(table: pa.Table) -> None:
    """Raise a BadDataError if a cell of a table has too much text."""
    import pyarrow.compute as pc

    if table.get_total_buffer_size() <= MAX_EXAMPLE_BYTES:
        return
    for name, column in zip(table.column_names, table.columns, strict=True):
        sizes = text_sizes(column)
        largest = pc.max(sizes).as_py() or 0
        if largest > MAX_EXAMPLE_BYTES:
            row = pc.index(sizes, largest).as_py() + 1
            raise BadDataError(
                f"column {name}: row {row:,} has {decimal(largest)} of text, but the limit is "
                f"{decimal(MAX_EXAMPLE_BYTES)}; shorten it, split it into several rows, or name "
                "the column in data.exclude_columns"
            )


def text_sizes(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return the bytes of each string in a column; for another type, the result is empty."""
    import pyarrow as pa
    import pyarrow.compute as pc

    is_encoded = pa.types.is_dictionary(column.type)  # as for a `pandas.Categorical`
    value_type = column.type.value_type if is_encoded else column.type
    if not (pa.types.is_string(value_type) or pa.types.is_large_string(value_type)):
        return pa.chunked_array([], pa.int64())
    if not is_encoded:
        return pc.binary_length(column)
    sizes = [pc.binary_length(chunk.dictionary).take(chunk.indices) for chunk in column.chunks]
    return pa.chunked_array([each.cast(pa.int64()) for each in sizes], pa.int64())


def check_table(table: pa.Table) -> None:
    """Apply the limits on a table's columns, names and cells."""
    check_columns(table.num_columns, "the table")
    check_names(table.column_names)
    check_cells(table)


def is_mostly_padding(num_cells: int, num_values: int) -> bool:
    """Return whether padding `num_values` values to `num_cells` cells exceeds the limit."""
    return num_cells > max(FREELY_PADDED_CELLS, MAX_PADDING_FACTOR * num_values)


def check_padding(num_cells: int, num_values: int, cause: str, remedy: str) -> None:
    """Raise a BadDataError if padding `num_values` values to `num_cells` exceeds the limit."""
    if is_mostly_padding(num_cells, num_values):
        raise BadDataError(
            f"{cause}, so padding would turn {num_values:,} values into {num_cells:,}, but the "
            f"limit is {MAX_PADDING_FACTOR} times as many; {remedy}"
        )
