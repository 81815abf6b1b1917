"""Read one CSV, JSON, JSON Lines, Parquet or Arrow file into an Arrow table."""

from __future__ import annotations

import json
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from fedscale.data.custom import delimited
from fedscale.data.custom.table import BadDataError

if TYPE_CHECKING:
    import pyarrow as pa

DELIMITED = (*delimited.CSV_EXTENSIONS, *delimited.TEXT_EXTENSIONS)
JSON_LINES = (".jsonl", ".ndjson")
WORKBOOKS = (".xlsx", ".xls", ".ods")
SUPPORTED_FILES = (
    "a folder, .csv, .tsv, .parquet, .arrow, .npz, .json, .jsonl, or a .zip of one of these"
)


def read_table(path: str, label: str = "") -> tuple[pa.Table, list[str]]:
    """Return the table in a file, and notes for the user.

    Raises:
        BadDataError: the format is unsupported or the file is invalid.
    """
    extension = delimited.file_extension(path)
    if extension in DELIMITED:
        return delimited.read(path, label)
    if extension in (".json", *JSON_LINES):
        table, notes = _read_json(path, extension in JSON_LINES)
    elif extension in (".parquet", ".arrow", ".feather"):
        table, notes = _read_binary(path, extension == ".parquet"), []
    elif extension in WORKBOOKS:
        raise BadDataError("spreadsheet workbooks are not supported; save the sheet as CSV")
    else:
        raise BadDataError(f"the file type is not supported; use {SUPPORTED_FILES}")
    if len({*table.column_names}) < table.num_columns:
        raise BadDataError(
            "several columns have the same name; rename them"
            " so that every column of the table has a unique name"
        )
    return table, notes


def _read_binary(path: str, parquet: bool) -> pa.Table:
    import pyarrow as pa
    import pyarrow.parquet as pq

    try:
        if parquet:
            return _validated(pq.read_table(path))
        with pa.memory_map(path) as source:
            try:
                return _validated(pa.ipc.open_file(source).read_all())
            except pa.ArrowInvalid:
                return _validated(pa.ipc.open_stream(source).read_all())
    except (pa.ArrowException, OSError, ValueError) as error:
        kind = "Parquet" if parquet else "Arrow"
        raise BadDataError(
            f"the file is not valid {kind} ({str(error)[:80]}); save it again"
        ) from None


def _validated(table: pa.Table) -> pa.Table:
    """Return the table, raising ValueError if its strings, names or metadata are corrupt."""
    table.validate(full=True)
    _ = table.column_names, table.schema.pandas_metadata  # both are decoded on access
    return table


def _read_json(path: str, lines: bool) -> tuple[pa.Table, list[str]]:
    """Read a JSON document or JSON Lines; the content decides, since extensions are unreliable."""
    import pyarrow as pa
    import pyarrow.json

    if lines:
        with suppress(pa.ArrowException, OSError, ValueError):  # fast path: UTF-8, short lines
            return _validated(pyarrow.json.read_json(path)), []
    text, notes = delimited.read_text(path)
    if not lines or text.lstrip().startswith("["):
        try:
            return _from_document(json.loads(text)), notes
        except json.JSONDecodeError as error:
            if error.msg != "Extra data":
                raise BadDataError(
                    f"the file is not valid JSON ({error}); correct the file or export it again"
                ) from None
    content = text.replace("\n\ufeff", "\n").encode()
    options = pyarrow.json.ReadOptions(block_size=min(len(content) + 1, 1 << 30))
    try:
        return _validated(pyarrow.json.read_json(pa.BufferReader(content), options)), notes
    except (pa.ArrowException, ValueError) as error:
        raise BadDataError(
            f"the file is not a valid JSON Lines table ({str(error)[:120]}); write one object per "
            "line, with one type per field"
        ) from None


def _from_document(content: Any) -> pa.Table:
    """Convert a JSON list of rows, or an object of columns, to a table."""
    import pandas as pd
    import pyarrow as pa

    try:
        if isinstance(content, Mapping) and all(isinstance(v, Mapping) for v in content.values()):
            # DataFrame.to_json writes {column: {row: value}} by default.
            content = {name: [*column.values()] for name, column in content.items()}
        return pa.Table.from_pandas(pd.DataFrame(content), preserve_index=False)
    except (ValueError, TypeError, AttributeError, OverflowError, pa.ArrowException) as error:
        raise BadDataError(
            f"the JSON is not a table ({str(error)[:120]}); use a list of objects with one type "
            "per field, or LEAF's format"
        ) from None
