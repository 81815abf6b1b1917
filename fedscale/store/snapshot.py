"""Read the present state of a sweep, without a copy of every setting in every round."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import pyarrow as pa
import pyarrow.compute as pc

from fedscale.store.current import StoredSweep
from fedscale.store.io import files
from fedscale.store.parquet import reading

if TYPE_CHECKING:
    import pandas as pd


def runs_and_rounds(
    folder: files.Place, settings: Sequence[str]
) -> tuple[pd.DataFrame, pd.DataFrame]:
    """Return all stored runs, and their rounds with only the given `settings`."""

    def read(sweep: StoredSweep) -> tuple[pd.DataFrame, pd.DataFrame]:
        runs = sweep.runs.reset_index(drop=True)
        narrow = runs.filter(["run_id", *reading.RUN_COLUMNS, *settings])
        return runs, reading.select(sweep._stored._replace(runs=narrow), "rounds", None)

    return consistently(folder, read)


def consistently[Answer](folder: files.Place, read: Callable[[StoredSweep], Answer]) -> Answer:
    """Open a sweep and call `read`, again if another process changes the files meanwhile."""
    return reading.retry_read(lambda: read(StoredSweep(folder)))


def recorded_numbers(sweep: StoredSweep, run_ids: Sequence[str]) -> pd.DataFrame:
    """Return the numeric columns of some runs' rounds, without those that have no value.

    The rows are in the order of their rounds. Their `run_id` is a position in `run_ids`.
    """
    numbers = _numeric_columns(sweep, run_ids).sort_by("round").to_pandas(split_blocks=True)
    pa.default_memory_pool().release_unused()  # NumPy cannot reuse what Arrow's allocator keeps.
    return numbers


def _numeric_columns(sweep: StoredSweep, run_ids: Sequence[str]) -> pa.Table:
    rows = reading.read_arrow_table(sweep._stored.run_index, "rounds", run_ids)
    positions = pc.index_in(rows["run_id"].cast(pa.string()), pa.array(run_ids, pa.string()))
    columns = {"run_id": positions, "round": rows["round"]}
    for name, column in zip(rows.column_names, rows.columns, strict=True):
        is_numeric = pa.types.is_floating(column.type) or pa.types.is_integer(column.type)
        if is_numeric and column.null_count < len(column):
            columns[name] = column
    return pa.table(columns)
