"""Read JSON and JSON Lines files into Arrow tables.

Arrow's parser is tried first for JSON Lines, and Python's handles all other cases. Prompts and
responses (`verbatim_columns`) must keep their spelling, even if they look like numbers or dates.
`check_nesting` refuses files that are nested too deeply to parse, and `check_keys` those whose
objects have too many different keys.
"""

from __future__ import annotations

import json
import os
import re
import sys
import zlib
from collections.abc import Iterator
from contextlib import suppress
from lzma import LZMAError
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data import utf8
from fedscale.data.custom.table import TRAINS, BadDataError, ignored_note
from fedscale.data.custom.tables.json_keys import (
    check_keys,
    check_nested_keys,
    may_have_too_many_keys,
)
from fedscale.data.custom.tables.nesting import check_nesting
from fedscale.data.custom.text import conversations
from fedscale.data.size_limits import check_columns, check_padding

if TYPE_CHECKING:
    import pyarrow as pa

_NOT_SPACE = re.compile(r"[^\s\ufeff]")  # Concatenated files may have several byte order marks.
_BLOCK_BYTES = 2 * 2**20
"""Arrow's parser rejects a longer line."""
_SAMPLE_BYTES = 2**17


def read(path: str, lines: bool, text: str = "") -> tuple[pa.Table, list[str]]:
    """Read a JSON document or JSON Lines; return an Arrow table and any warnings.

    Args:
        path: path of the file.
        lines: whether its extension suggests JSON Lines. A list of rows is accepted regardless.
        text: the value of `data.text`, which names the text columns; "" detects them.
    """
    if lines and (table := _read_with_arrow(path, text)) is not None:
        return table, []
    file_text = utf8.read_text(path)
    check_nesting([file_text.encode()])
    json_values = _parse_values(file_text)
    # A single object is a row in JSON Lines, but holds the whole table in a JSON document.
    is_one_value_per_row = len(json_values) > 1 or (lines and isinstance(json_values[0], dict))
    try:
        columns = _to_columns(json_values if is_one_value_per_row else json_values[0])
        table = _to_table(columns, text)
        notes = [] if is_one_value_per_row else _ignored_keys_notes(json_values[0])
        return table, notes
    except BadDataError:
        raise
    except (ValueError, TypeError, AttributeError) as error:
        raise BadDataError(
            f"the JSON is not a table ({str(error)[:120]}); write a list with one object per "
            "sample, or one object per line"
        ) from None


def _read_with_arrow(path: str, text_columns: str) -> pa.Table | None:
    """Read JSON Lines with Arrow's fast parser; return None if it fails or would alter texts."""
    import pyarrow as pa

    try:
        table = _parse_lines(path)
        if table is None:
            return None
        table.validate(full=True)
        verbatim_names = conversations.verbatim_columns(table, text_columns)
        text_types = [table[name].type for name in verbatim_names]
    except pa.ArrowException, OSError, ValueError, EOFError, LZMAError, zlib.error:
        return None
    if any(pa.types.is_primitive(kind) for kind in text_types):
        return None  # Arrow has parsed texts as numbers or dates, which loses their spelling.
    return table


def _parse_lines(path: str) -> pa.Table | None:
    """Parse JSON Lines with Arrow; return None if they may have too many keys for that."""
    import pyarrow as pa
    import pyarrow.json

    num_lines = 0
    num_values = 0

    def counted_blocks() -> Iterator[bytes]:
        nonlocal num_lines, num_values
        for block in _blocks(path, _BLOCK_BYTES):
            characters = np.frombuffer(block, np.uint8)
            num_lines += int(np.count_nonzero(characters == ord("\n")))
            num_values += int(np.count_nonzero(characters == ord(":")))
            yield block

    check_nesting(counted_blocks())
    # Usually the first lines have all keys. Only otherwise is the whole file searched for keys.
    first_lines = next(_blocks(path, _SAMPLE_BYTES), b"")
    if may_have_too_many_keys([first_lines], num_lines, num_values):
        return None
    with suppress(pa.ArrowException):
        schema = pyarrow.json.read_json(pa.BufferReader(first_lines)).schema
        options = pyarrow.json.ParseOptions(schema, unexpected_field_behavior="error")
        return pyarrow.json.read_json(path, parse_options=options)
    if may_have_too_many_keys(_blocks(path, _BLOCK_BYTES), num_lines, num_values):
        return None
    return pyarrow.json.read_json(path)


def _blocks(path: str, size: int) -> Iterator[bytes]:
    """Yield a file's content in blocks of `size` bytes, each extended to the end of its line.

    Raises:
        ValueError: a line is too long for Arrow's parser.
    """
    opener = utf8.DECOMPRESSORS.get(os.path.splitext(path.lower())[1], open)
    with opener(path, "rb") as stream:
        while block := stream.read(size):
            rest_of_line = stream.readline(_BLOCK_BYTES)
            if len(rest_of_line) == _BLOCK_BYTES:
                raise ValueError("the line is too long")
            yield block + rest_of_line


def _parse_values(file_text: str) -> list[Any]:
    """Parse consecutive JSON values: one for a JSON document, or one per line for JSON Lines."""
    values = []
    end = 0
    decoder = json.JSONDecoder()
    while start := _NOT_SPACE.search(file_text, end):
        try:
            value, end = decoder.raw_decode(file_text, start.start())
        except json.JSONDecodeError as error:
            line = file_text.split("\n", error.lineno)[error.lineno - 1].strip()
            raise BadDataError(
                f"the file is not valid JSON ({error}); correct the syntax near the line that "
                f"starts with {line[:40]!r}"
            ) from None
        except ValueError:  # Python limits the digits of an integer.
            number = file_text.count("\n", 0, start.start()) + 1
            raise BadDataError(
                f"the value that starts in line {number:,} has an integer of more than "
                f"{sys.get_int_max_str_digits():,} digits, which is the limit; put it in quotes"
            ) from None
        values.append(value)
    if not values or values == [[]]:
        raise BadDataError("the file is empty; write one JSON object per sample")
    return values


def _is_records(value: Any) -> bool:
    """Return whether `value` is a non-empty list of JSON objects."""
    return isinstance(value, list) and bool(value) and all(isinstance(row, dict) for row in value)


def _to_columns(document: Any) -> dict[str, list[Any]]:
    """Convert parsed JSON rows, columns or chats to a dictionary with one list per column."""
    import pandas as pd

    if isinstance(document, dict):
        document = _unwrap(document)
    elif all(map(_is_records, document)):  # Each row is a bare list of chat messages.
        document = {"messages": document}
    if _is_records(document):
        check_keys(document, "the table")
    elif isinstance(document, dict):
        check_columns(len(document), "the table")
    else:
        _check_row_lists(document)
    frame = pd.DataFrame(document, dtype=object)
    # pandas fills absent keys with NaN, where Arrow needs None.
    return {
        str(name): column.where(column.notna(), None).tolist() for name, column in frame.items()
    }


def _check_row_lists(rows: Any) -> None:
    """Apply the limits to rows that are lists of values, which pandas pads to the longest."""
    lengths = [len(row) if isinstance(row, list | dict) else 1 for row in rows]
    longest = max(lengths, default=0)
    if longest:
        place = f"row {lengths.index(longest) + 1:,}"
        check_columns(longest, place)
        cause = f"{place} has {longest:,} values"
        check_padding(longest * len(lengths), sum(lengths), cause, "give all rows the same length")


def _unwrap(document: dict[str, Any]) -> Any:
    """Extract the rows or the columns of a table from a file's top-level JSON object."""
    lists_by_key = {name: value for name, value in document.items() if isinstance(value, list)}
    if lists_by_key and all(map(_is_records, lists_by_key.values())):
        if lists_by_key.keys() & set(TRAINS):  # {"train": [row, …], "test": [row, …]}
            return [{**row, "split": name} for name, rows in lists_by_key.items() for row in rows]
        if len(lists_by_key) == 1:  # {"version": 1, "data": [row, …]}
            return next(iter(lists_by_key.values()))
    if any(not isinstance(value, dict) for value in document.values()):
        return document  # {column: [value, …]}
    outer_keys_are_numbers = all(key.isdecimal() for key in document)
    inner_keys = (key for value in document.values() for key in value)
    if outer_keys_are_numbers and not all(key.isdecimal() for key in inner_keys):
        return list(document.values())  # {row number: row}
    # DataFrame.to_json writes {column: {row: value}} by default.
    return {name: list(column.values()) for name, column in document.items()}


def _ignored_keys_notes(document: Any) -> list[str]:
    """Return a warning about the objects beside a file's rows that may hold data, if any.

    In {"data": [row, …], "extra": {"a": [1, 2]}}, for example, only "data" is read.
    """
    if not isinstance(document, dict):
        return []
    rows = _unwrap(document)
    if not isinstance(rows, list):
        return []  # Each key is a column.
    if not any(isinstance(value, list) for value in document.values()):
        return []  # Each object is a row.

    def may_hold_data(value: Any) -> bool:
        """Metadata, such as a version and a licence, is short and flat."""
        if not isinstance(value, dict):
            return False
        is_nested = any(isinstance(entry, list | dict) for entry in value.values())
        return is_nested or len(value) >= len(rows)

    keys = [name for name, value in document.items() if may_hold_data(value)]
    return [ignored_note("keys", keys)] if keys else []


def _to_table(columns: dict[str, list[Any]], text_columns: str) -> pa.Table:
    """Build an Arrow table, storing prompts, responses and mixed-type columns as strings."""
    import pyarrow as pa

    arrays = {}
    for name, values in columns.items():
        check_nested_keys(values, f"column {name}")
        try:
            arrays[name] = pa.array(values)
        except pa.ArrowException, OverflowError, UnicodeError:
            arrays[name] = _to_strings(values)
    for name in conversations.verbatim_columns(pa.table(arrays), text_columns):
        if pa.types.is_primitive(arrays[name].type):  # Numbers are primitive, but strings are not.
            arrays[name] = _to_strings(columns[name])
    return pa.table(arrays)


def _to_strings(values: list[Any]) -> pa.Array:
    """Convert JSON values to an Arrow string column, writing non-strings in JSON syntax."""
    import pyarrow as pa

    def encode(value: Any) -> bytes:
        text = value if isinstance(value, str) else json.dumps(value, ensure_ascii=False)
        return text.encode("utf-8", "replace")  # JSON allows unpaired surrogates.

    return pa.array([None if value is None else encode(value) for value in values], pa.string())
