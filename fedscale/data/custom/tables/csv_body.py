"""Parse the text below a CSV file's header into an Arrow table of strings.

Arrow's fast parser is used where possible, and Python's for ragged rows. In a TSV file, quotation
marks may be ordinary text, as in the cell 3" disk, so such a file may be parsed a second time.
"""

from __future__ import annotations

import csv
import re
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import suppress
from io import StringIO
from itertools import chain, islice
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from fedscale.data.custom.table import (
    BadDataError,
)
from fedscale.data.custom.tables.csv_header import is_numbering
from fedscale.data.custom.tables.string_columns import trim
from fedscale.data.size_limits import check_padding

if TYPE_CHECKING:
    import pyarrow as pa

_STRAY_QUOTE = re.compile(rb'(?m)(^|\t)"[^"]*(?:""[^"]*)*"[^"\t\n]')
"""Matches a cell that starts with a quotation mark but does not end with one."""
_TAB_BETWEEN_CELLS = r"(^|[^\n\t])\t"
"""Matches a tab, unless it follows a line break or another tab and so may indent source code."""
_BATCH_CELLS = 2**18
_BATCH_BYTES = 2**20
"""Python's parser holds about this many cells and bytes at a time."""
_BLOCK_BYTES = 2**20
_MAX_BLOCK_BYTES = 2**24
"""Arrow is fastest with blocks that fit into the cache, but a block must hold a whole row."""
_COLUMNS_PER_BLOCK = 128
"""A wider table gets larger blocks, because each block adds a chunk to every column."""
_MAX_NAME_SUFFIXES = 1000
"""A name that is repeated more often gets its column's number instead of yet another ".1"."""


class ParsedBody(NamedTuple):
    """The cells below a header."""

    table: pa.Table
    repeated_headers: int
    """The number of removed copies of the header row, as left by concatenating files."""
    has_stray_quotes: bool
    """Whether the lines differ in length and have quotation marks that are text."""


def parse_body(body: bytearray, separator: str, names: Sequence[str]) -> ParsedBody:
    """Parse the UTF-8 text below the header into a table of whitespace-trimmed strings."""
    import pyarrow.compute as pc

    if re.fullmatch(b"(?:[ \n]|%b)*+" % re.escape(separator.encode()), body):
        raise BadDataError(
            "the file has a header but no rows; add one row per sample below the header"
        )
    table, has_stray_quotes = _parse_with_best_quoting(body, separator, names)
    has_several_names = len(names) > 1
    names = names[: table.num_columns]
    columns = [trim(column) for column in table.columns]

    # Copies of the header cannot be told from data if it has a single name or only numbers.
    num_repeated_headers = 0
    if has_several_names and not is_numbering(names):
        is_header = _equals_header(columns, names)
        num_repeated_headers = pc.sum(is_header).as_py() or 0
        if num_repeated_headers:
            columns = [column.filter(pc.invert(is_header)) for column in columns]
    return ParsedBody(_named_table(columns, names), num_repeated_headers, has_stray_quotes)


def _parse_with_best_quoting(
    body: bytearray, separator: str, names: Sequence[str]
) -> tuple[pa.Table, bool]:
    """Parse quotation marks as delimiters of cells, unless they are text in a TSV file.

    Also return the value of `ParsedBody.has_stray_quotes`.
    """
    with_quoting = _parse(body, separator, names)
    if separator != "\t" or not _has_literal_quotes(body, with_quoting):
        return with_quoting, False
    if not _is_ragged(body, separator, len(names)):
        return _parse(body, separator, names, quotes=False), False
    # A quoted cell with a tab or a line break also makes the lines look ragged, so here the marks
    # count as text only if they break the rules of quoting.
    if _is_validly_quoted(body, separator):
        return with_quoting, False
    without_quoting = _parse(body, separator, names, quotes=False)
    return without_quoting, not without_quoting.equals(with_quoting)


def _parse(body: bytearray, separator: str, names: Sequence[str], quotes: bool = True) -> pa.Table:
    """Parse CSV text into string columns, with Arrow's fast parser if it can."""
    import pyarrow as pa
    import pyarrow.csv as pcsv

    # The names may be empty or repeated, so the columns first get their positions as keys.
    column_keys = [str(number) for number in range(len(names))]
    quotes = quotes and b'"' in body
    if quotes and f'{separator} "'.encode() in body:  # Arrow cannot skip spaces before quotes.
        return _parse_ragged(body, separator, names, quotes)
    syntax = pcsv.ParseOptions(
        delimiter=separator, quote_char='"' if quotes else False, newlines_in_values=quotes
    )
    types = dict.fromkeys(column_keys, pa.string())
    as_strings = pcsv.ConvertOptions(column_types=types, check_utf8=False)
    usual_size = min(_MAX_BLOCK_BYTES, _BLOCK_BYTES * (1 + len(names) // _COLUMNS_PER_BLOCK))
    for block_size in sorted({usual_size, _MAX_BLOCK_BYTES}):
        blocks = pcsv.ReadOptions(column_names=column_keys, block_size=block_size)
        with suppress(pa.ArrowInvalid):  # A row is too long, or has too few or too many cells.
            return pcsv.read_csv(pa.BufferReader(body), blocks, syntax, as_strings)
    return _parse_ragged(body, separator, names, quotes)


def _parse_ragged(body: bytearray, separator: str, names: Sequence[str], quotes: bool) -> pa.Table:
    """Parse CSV text with Python's slower parser, padding short rows with empty cells.

    The last columns are left out if they have no name and no row reaches them.
    """
    import pyarrow as pa

    # The cells are first stored end to end, so that the padding is measured before it is added.
    rows = _ragged_rows(body, separator, len(names), quotes)
    row_lengths: list[int] = []
    chunks = []
    while batch := list(islice(rows, max(1, _BATCH_CELLS // len(names)))):
        row_lengths += map(len, batch)
        chunks.append(pa.array(list(chain.from_iterable(batch)), pa.large_string()))
    lengths = np.array(row_lengths, np.int64)
    named_width = max((number for number, name in enumerate(names, 1) if name), default=1)
    width = max(named_width, int(lengths.max(initial=0)))
    check_padding(
        len(lengths) * width,
        int(lengths.sum()),
        cause=f"the table has {width:,} columns, but most of its rows have far fewer",
        remedy="remove the unused columns from the header",
    )

    cells = pa.concat_arrays([*chunks, pa.array([""], pa.large_string())])
    empty_cell = len(cells) - 1
    starts = np.cumsum(lengths) - lengths
    columns = {}
    for position in range(width):
        column = cells.take(np.where(position < lengths, starts + position, empty_cell))
        fits_string_type = column.nbytes < 2**31
        columns[str(position)] = column.cast(pa.string()) if fits_string_type else column
    return pa.table(columns)


def _ragged_rows(body: bytearray, separator: str, width: int, quotes: bool) -> Iterator[list[str]]:
    """Yield the cells of each row that is not an empty line: at most `width`, but maybe fewer."""
    reader = csv.reader(
        _lines(body),
        delimiter=separator,
        skipinitialspace=True,
        quoting=csv.QUOTE_MINIMAL if quotes else csv.QUOTE_NONE,
    )
    number = 0
    try:
        for number, row in enumerate(reader, 1):
            if len(row) > width and "".join(row[width:]).strip():
                raise BadDataError(
                    f"row {number} has {len(row)} values for {width} columns "
                    f"({separator.join(row)[:60]!r}); put double quotes around values that contain "
                    "the delimiter"
                )
            if row:
                yield row[:width]
    except csv.Error as error:
        raise BadDataError(
            f"row {number + 1} cannot be parsed ({error}); check that row for unbalanced quotes"
        ) from None


def _lines(text: bytearray) -> Iterator[str]:
    """Yield a text's lines. One `StringIO` would copy all of it, with four bytes per character."""
    start = 0
    while start < len(text):
        end = text.find(b"\n", start + _BATCH_BYTES) + 1 or len(text)
        yield from StringIO(text[start:end].decode())
        start = end


def _has_literal_quotes(body: bytearray, table: pa.Table) -> bool:
    """Return whether the quotation marks of a TSV file are text, rather than delimiters of cells.

    `table` is the file's `body` as parsed with quoting.
    """
    if b'"' not in body:
        return False
    if _STRAY_QUOTE.search(body):
        return True
    # An unmatched quotation mark makes the parser join several cells, so the tabs between them end
    # up inside one cell, as in "inch<tab>3". Such a tab reveals that the mark was text.
    return any_cell_matches(table, _TAB_BETWEEN_CELLS)


def any_cell_matches(table: pa.Table, pattern: str) -> bool:
    """Return whether a regular expression matches any cell of a table."""
    import pyarrow.compute as pc

    return any(
        pc.any(pc.match_substring_regex(column, pattern)).as_py() for column in table.columns
    )


def _is_ragged(body: bytearray, separator: str, width: int) -> bool:
    """Return whether some non-empty line does not have `width` cells, disregarding any quotes."""
    lines = filter(None, body.split(b"\n"))
    return any(line.count(separator.encode()) + 1 != width for line in lines)


def _is_validly_quoted(body: bytearray, separator: str) -> bool:
    """Return whether every cell that starts with a quotation mark also ends with one."""
    try:
        for _ in csv.reader(_lines(body), delimiter=separator, strict=True):
            pass
    except csv.Error:
        return False
    return True


def _equals_header(columns: Sequence[pa.ChunkedArray], names: Sequence[str]) -> pa.ChunkedArray:
    """Return a Boolean mask of the rows in which every cell equals its column's name."""
    import pyarrow.compute as pc

    # Each concatenated file may start with a byte order mark. A quoted cell after that mark also
    # keeps its quotation marks.
    is_header = pc.equal(pc.utf8_trim(columns[0], '\ufeff"'), names[0])
    for name, column in zip(names[1:], columns[1:], strict=True):
        if not pc.any(is_header).as_py():
            break
        is_header = pc.and_(is_header, pc.equal(column, name))
    return is_header


def _named_table(columns: Sequence[pa.ChunkedArray], names: Sequence[str]) -> pa.Table:
    """Build a table with unique names, leaving out columns that have neither a name nor values."""
    import pyarrow as pa
    import pyarrow.compute as pc

    kept: dict[str, pa.ChunkedArray] = {}
    repeats: Counter[str] = Counter()
    for number, (name, column) in enumerate(zip(names, columns, strict=True), 1):
        if name or pc.any(pc.not_equal(column, "")).as_py():
            unique_name = name if repeats[name] <= _MAX_NAME_SUFFIXES else f"{name}.{number}"
            repeats[name] += 1
            while unique_name in kept:
                unique_name += ".1"
            kept[unique_name] = column
    return pa.table(kept)
