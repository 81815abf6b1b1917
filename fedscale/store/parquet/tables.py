"""Read Parquet result files with schema validation, and write them atomically.

A sweep's results form several result tables, such as "runs" and "rounds", each of which is stored
in many Parquet files. `SCHEMAS` maps the name of a result table to its built-in columns. A file may
also have further columns, such as a user's metrics.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import groupby
from operator import attrgetter

import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq
from pyarrow import fs

from fedscale.store.io import files, folders, read_cache
from fedscale.store.io.files import StoreError
from fedscale.store.parquet.listing import ALL_COLUMNS, DamagedFileError, RunFile
from fedscale.store.parquet.schemas import SCHEMAS, all_columns, unify_schemas

READERS = {"local": 4}
"""The number of concurrent reads by filesystem type. Other types use 16 to hide their latency."""
_WHOLE_FILE_BYTES = 2**20
"""A file up to this size is fetched in one piece, even if only some of its columns are needed."""
PLACEHOLDER = {b"fedscale": b"placeholder"}
"""The metadata of a column in `ALL_COLUMNS` that no run has yet, and whose type may thus change."""


def read(
    system: fs.FileSystem, table: str, paths: Sequence[RunFile], columns: Sequence[str] = ()
) -> list[pa.Table]:
    """Read files of one result table concurrently and return an Arrow table for each.

    Args:
        system: The filesystem of the files.
        table: The name of the result table.
        paths: The files to read, each with its `path` and the `run_id` that it should contain.
        columns: The columns to read; all by default.

    Raises:
        DamagedFileError: A file is corrupt.
        StoreError: A file cannot be read, or belongs to another table or run.
    """
    if cache := read_cache.active.get():
        return cache.get(paths, columns, lambda changed: _read_all(system, table, changed, columns))
    return _read_all(system, table, paths, columns)


def _read_all(
    system: fs.FileSystem, table: str, paths: Sequence[RunFile], columns: Sequence[str]
) -> list[pa.Table]:
    if len(paths) <= (8 if system.type_name == "local" else 1):  # Threads would only add time.
        return [read_file(system, table, file, columns) for file in paths]
    with ThreadPoolExecutor(min(READERS.get(system.type_name, 16), len(paths))) as pool:
        return list(pool.map(lambda file: read_file(system, table, file, columns), paths))


def read_file(
    system: fs.FileSystem, table: str, file: RunFile, columns: Sequence[str] = ()
) -> pa.Table:
    """Read one result file, filling optional columns that it lacks with nulls.

    The arguments and errors are those of `read`.
    """
    schema = SCHEMAS[table]
    if columns:
        schema = pa.schema([schema.field(name) for name in columns])
    try:
        data = files.request(file.path, lambda: _read_parquet(system, file.path, columns))
        if isinstance(data, Exception):
            raise data
        stored_names = set(data.column_names)
        required_names = {column.name for column in schema if not column.nullable}
        lacks_columns = not required_names <= stored_names
        if lacks_columns or _holds_other_runs(file, data):
            raise StoreError(
                f"{file.path}: this file lacks columns of the {table} result table or holds "
                "another run's results; move it out of the sweep's folder"
            )

        # The result has the built-in columns first, followed by the file's further columns.
        arrays: dict[str, pa.ChunkedArray | pa.Array] = {}
        for column in schema:
            if column.name in stored_names:
                arrays[column.name] = _cast(data[column.name], column)
            else:
                arrays[column.name] = pa.nulls(len(data), column.type)
        arrays |= {name: data[name] for name in data.column_names if name not in arrays}
    except (pa.ArrowException, OSError) as error:
        raise DamagedFileError(
            f"{file.path}: this is not a complete Parquet file ({files.one_line(error)}); restore "
            f"it from a backup, or {_remedy(table, file)}"
        ) from None
    return pa.table(arrays)


def _remedy(table: str, file: RunFile) -> str:
    if file.run_id:  # The run's other files would pass for complete results.
        return "delete its folder and repeat the command"
    if table == "clusters":  # Runs count as completed without this table.
        return "delete it and repeat the command with --fresh"
    return "delete it and repeat the command"


def _read_parquet(system: fs.FileSystem, path: str, columns: Sequence[str]) -> pa.Table | Exception:
    """Return a file's columns, or the error from parsing it. Raise the errors of the store.

    pyarrow raises OSError for both, so only a file that is in memory can be called damaged.
    """
    with system.open_input_file(path) as source:
        if columns and source.size() > _WHOLE_FILE_BYTES:
            with suppress(pa.ArrowException, OSError):
                return _parse(source, columns)
            source.seek(0)
        content = source.read_buffer()
    try:
        return _parse(pa.BufferReader(content), columns)
    except (pa.ArrowException, OSError) as error:
        return error


def _parse(source: pa.NativeFile, columns: Sequence[str]) -> pa.Table:
    parquet = pq.ParquetFile(source, page_checksum_verification=True)
    stored = parquet.schema_arrow
    names_to_read = [name for name in columns if stored.get_field_index(name) >= 0]
    if not columns:
        names_to_read = _without_padding(stored).names
    # Threads slow down the many files that hold only a few rounds.
    return parquet.read(names_to_read, use_threads=parquet.metadata.num_rows > 10_000)


def _without_padding(columns: pa.Schema) -> pa.Schema:
    """Drop the columns that a pack has only for external readers; see `placeholders`."""
    return pa.schema([field for field in columns if not pa.types.is_null(field.type)])


def _holds_other_runs(file: RunFile, data: pa.Table) -> bool:
    """Return whether a file that belongs to one run has rows of another run in its `data`."""
    if not file.run_id:  # The ID is "" for a file that is meant to hold several runs.
        return False
    return bool(set(data["run_id"].to_pylist()) - {file.run_id})


def _cast(values: pa.ChunkedArray, column: pa.Field) -> pa.ChunkedArray:
    """Cast a stored result column to the type that the current schema gives it.

    An optional column that holds float64 values is left unchanged: it may be a user's metric,
    stored before fedscale added a built-in column of the same name.
    """
    holds_floats = values.type == pa.float64() and values.null_count < len(values)
    if column.nullable and holds_floats:
        return values
    return values if values.type == column.type else values.cast(column.type)


def select_runs(rows: pa.Table, run_ids: Iterable[str]) -> pa.Table:
    """Return the rows that belong to the given runs."""
    ids = pa.array(sorted(run_ids), pa.string())
    is_selected = pc.is_in(rows["run_id"].cast(pa.string()), ids)
    return rows if pc.all(is_selected).as_py() else rows.filter(is_selected)


def concatenate_tables(tables: Sequence[pa.Table]) -> pa.Table:
    """Concatenate tables, keeping every column and casting conflicting types to a common one."""
    # Comparing columns one by one is slow, so neighbours with the same schema are joined first.
    groups = [pa.concat_tables(group) for _, group in groupby(tables, attrgetter("schema"))]
    if len(groups) == 1:
        return groups[0].replace_schema_metadata().unify_dictionaries()
    common = unify_schemas([table.schema for table in groups])  # all columns, each with one type
    converted = []
    for table in groups:
        fields = [field.with_type(common.field(field.name).type) for field in table.schema]
        # An unsafe cast may round a large integer to a float. For a run's setting, the exact value
        # remains in the column `config`, which holds the whole configuration as JSON.
        converted.append(table.cast(pa.schema(fields), safe=False))
    # With `promote_options`, a table gets nulls in the columns that it lacks.
    return pa.concat_tables(converted, promote_options="default").unify_dictionaries()


def with_run_id(rows: pa.Table, run_ids: pa.Array) -> pa.Table:
    """Return the table with its `run_id` column replaced."""
    return rows.set_column(rows.schema.get_field_index("run_id"), "run_id", run_ids)


def decode_run_ids(tables: Iterable[pa.Table]) -> list[pa.Table]:
    """Convert each table's dictionary-encoded `run_id` column to strings, to concatenate faster."""
    return [with_run_id(rows, rows["run_id"].cast(pa.string())) for rows in tables]


def write(system: fs.FileSystem, path: str, rows: pa.Table) -> None:
    """Write a Parquet file atomically. Raise StoreError on failure."""
    files.put(system, path, encode(rows))


def encode(rows: pa.Table) -> bytes:
    """Return a table as the content of a Parquet file."""
    sink = pa.BufferOutputStream()
    pq.write_table(rows.combine_chunks(), sink, compression="zstd", write_page_checksum=True)
    return bytes(sink.getvalue().to_pybytes())


def write_columns(system: fs.FileSystem, folder: str, table: str, columns: pa.Schema) -> None:
    """Record the `columns` of a result table in a sweep's `all-columns.parquet` files.

    These files have no rows. They give external Parquet readers the full schema, since individual
    result files may lack some columns. The file in the sweep's `folder` covers all result tables.
    A result table with more than the built-in columns also gets a file in its own subfolder.
    """
    table_folder = f"{folder}/{table}"
    # The schema file is named `ALL_COLUMNS`. If it does not exist yet, the columns are collected
    # from any per-run files in the subfolders TABLE/run_id=ID/.
    with files.as_store_error(table_folder):
        paths = [file.path for file in folders.entries(system, table_folder, recursive=True)]
        old_paths = [path for path in paths if "/run_id=" in path and path.endswith(".parquet")]
        if old_paths and f"{table_folder}/{ALL_COLUMNS}" not in paths:
            old_columns = [pq.read_schema(path, filesystem=system) for path in old_paths]
            columns = unify_schemas([columns, *old_columns])
    columns = _without_padding(columns)
    # The lock is needed because separately started runs may write to the same folder at once.
    with files.file_lock(system, f"{folder}/_columns"):
        if columns.names != SCHEMAS[table].names:
            columns = _add_columns(system, f"{folder}/{table}/{ALL_COLUMNS}", columns)
        # `all_columns` adds the built-in columns of the result tables other than "runs".
        _add_columns(system, f"{folder}/{ALL_COLUMNS}", all_columns(_in_use(columns)))


def _in_use(columns: pa.Schema) -> pa.Schema:
    return pa.schema([field for field in columns if field.metadata != PLACEHOLDER])


def _extended(known: pa.Schema, new: pa.Schema) -> pa.Schema:
    """Unify the columns that are in use, and append the remaining placeholders."""
    fields = {field.name: field for field in unify_schemas([_in_use(known), _in_use(new)])}
    for field in (*known, *new):
        fields.setdefault(field.name, field)
    return pa.schema(fields.values())


def _add_columns(system: fs.FileSystem, path: str, columns: pa.Schema) -> pa.Schema:
    """Create or extend the file without rows at `path` to include `columns`; return its schema."""
    columns = pa.schema([field.with_nullable(nullable=True) for field in columns])
    if (stored := files.get(system, path)) is not None:
        with suppress(pa.ArrowException, OSError):  # A damaged file is overwritten.
            known = pq.read_schema(pa.BufferReader(stored))
            columns = _extended(known, columns)
            if columns.equals(known) and _in_use(columns).names == _in_use(known).names:
                return columns
    write(system, path, columns.empty_table())
    return columns
