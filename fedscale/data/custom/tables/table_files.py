"""Read one CSV, JSON, JSON Lines, Parquet or Arrow file into an Arrow table."""

from __future__ import annotations

from typing import TYPE_CHECKING

from fedscale.data.custom.table import BadDataError
from fedscale.data.custom.tables import delimited, json_tables
from fedscale.data.custom.tables.chosen_columns import NO_EXCLUSION, Exclusion
from fedscale.data.size_limits import check_columns, check_table

if TYPE_CHECKING:
    import pyarrow as pa

DELIMITED = (*delimited.CSV_EXTENSIONS, *delimited.TEXT_EXTENSIONS)
JSON_LINES = (".jsonl", ".ndjson")
WORKBOOKS = (".xlsx", ".xls", ".ods")
SUPPORTED_FILES = (
    "a folder, .csv, .tsv, .parquet, .arrow, .npz, .json, .jsonl, or a .zip or .tar.gz of these"
)


def read_table(
    path: str,
    label: str = "",
    text: str = "",
    client: str = "",
    _exclusion: Exclusion = NO_EXCLUSION,
) -> tuple[pa.Table, list[str]]:
    """Read a CSV, JSON, Parquet or Arrow file; return an Arrow table and any warnings.

    `label`, `text` and `client` are the values of these `data` settings.

    Raises:
        BadDataError: the format is unsupported or the file is invalid.
    """
    extension = delimited.file_extension(path)
    if extension in DELIMITED:
        return delimited.read(path, label, text, client, _exclusion)
    if extension in (".json", *JSON_LINES):
        table, notes = json_tables.read(path, extension in JSON_LINES, text)
    elif extension in (".parquet", ".arrow", ".feather"):
        table = _read_binary(path, extension == ".parquet")
        notes = []
    elif extension in WORKBOOKS:
        raise BadDataError("spreadsheet workbooks are not supported; save the sheet as CSV")
    else:
        raise BadDataError(f"the file type is not supported; set data.name to {SUPPORTED_FILES}")
    if len(set(table.column_names)) < table.num_columns:
        raise BadDataError(
            "several columns have the same name; give every column of the table a unique name"
        )
    table = _exclusion.apply(table)
    check_table(table)
    return table, notes


def _read_binary(path: str, parquet: bool) -> pa.Table:
    import pyarrow as pa
    import pyarrow.parquet as pq

    try:
        if parquet:
            check_columns(pq.read_metadata(path).num_columns, "the table")
            return _validated(pq.read_table(path))
        with pa.memory_map(path) as source:
            try:
                return _validated(pa.ipc.open_file(source).read_all())
            except pa.ArrowInvalid:  # Arrow's streaming format has the same extension.
                return _validated(pa.ipc.open_stream(source).read_all())
    except BadDataError, MemoryError:  # The file is too large, and not invalid.
        raise
    except (pa.ArrowException, OSError, ValueError) as error:
        format_name = "Parquet" if parquet else "Arrow"
        raise BadDataError(
            f"the file is not valid {format_name} ({str(error)[:80]}); download or export the file "
            "again"
        ) from None


def _validated(table: pa.Table) -> pa.Table:
    """Return an Arrow table, raising ValueError if its strings, names or metadata are corrupt."""
    table.validate(full=True)
    _ = table.column_names, table.schema.pandas_metadata  # both are decoded on access
    return table
