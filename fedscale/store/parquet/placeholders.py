"""Give all files of a sweep's `runs` table the same columns, as external Parquet readers expect.

The file `ALL_COLUMNS` announces the settings that no run has yet. A pack stores those that its runs
lack with Arrow's null type, which every reader can cast and which fedscale's own reader skips.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress

import pyarrow as pa
import pyarrow.parquet as pq
from pyarrow import fs

from fedscale.store.io import files
from fedscale.store.parquet import tables
from fedscale.store.parquet.listing import ALL_COLUMNS
from fedscale.store.parquet.schemas import SCHEMAS

_ARROW_TYPES: dict[type, pa.DataType] = {str: pa.string(), bool: pa.bool_()}


def add_settings(place: files.Place, types: Mapping[str, type]) -> None:
    """Add settings to the columns of a sweep's `runs` table. All numbers become floats."""
    placeholders = [
        pa.field(key, _ARROW_TYPES.get(kind, pa.float64()), metadata=tables.PLACEHOLDER)
        for key, kind in types.items()
    ]
    tables.write_columns(*files.locate(place), "runs", pa.schema([*SCHEMAS["runs"], *placeholders]))


def padded(system: fs.FileSystem, folder: str, runs: pa.Table) -> pa.Table:
    """Return rows of the `runs` table with an empty column for each further announced setting."""
    columns = dict(zip(runs.column_names, runs.columns, strict=True))
    stored = files.get(system, f"{folder}/runs/{ALL_COLUMNS}") or b""
    with suppress(pa.ArrowException, OSError):  # `write_columns` replaces a damaged file.
        for name in pq.read_schema(pa.BufferReader(stored)).names:
            columns.setdefault(name, pa.nulls(len(runs)))
    return pa.table(columns)
