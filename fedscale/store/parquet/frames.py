"""Sort, filter and join result tables as pandas DataFrames.

`runs` is the table with one row per run and one column per setting. The other result tables, such
as `rounds`, refer to it by `run_id`. `SCHEMAS` has the fixed columns of each table.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.core import rounding
from fedscale.core.keys import OPTIONAL_SLOTS, SPELLINGS, selector_key
from fedscale.store.parquet.schemas import SCHEMAS

if TYPE_CHECKING:
    import pandas as pd
    import pyarrow as pa

RUN_POSITION = "_order"
"""A temporary column of another table, with the position of each row's run in `runs`."""
_CHUNK_ROWS = 2**14


class UnknownColumnError(ValueError):
    """A filter names a column that the table lacks."""


def sort_runs(runs: pd.DataFrame, stored: pa.Table | None = None) -> pd.DataFrame:
    """Sort the runs by their label, the settings in which they differ, and their seed.

    `stored` is the table that `runs` was converted from, whose constant columns are found faster.
    """
    runs["run_id"] = runs["run_id"].astype(str)
    settings = set(setting_names(runs))
    if stored is not None:
        settings &= set(stored.column_names)
        settings = {name for name in settings if len(stored[name].unique()) > 1}
    varying = sorted(name for name in settings if runs[name].nunique() > 1)
    return runs.sort_values(["label", *varying, "seed", "run_id"], kind="stable")


def setting_names(runs: pd.DataFrame) -> list[str]:
    """Return the settings in the `runs` table, which are all columns besides its fixed ones."""
    fixed = set(SCHEMAS["runs"].names)
    return [name for name in runs.columns.tolist() if name not in fixed]


def as_list(value: Any) -> list[Any]:
    """Return the values that a filter accepts, given one value or a collection."""
    import pandas as pd

    return list(value) if pd.api.types.is_list_like(value) else [value]


def parse_filter(
    where: Mapping[str, Any] | None, table: str, columns: Sequence[str]
) -> dict[str, list[Any]]:
    """Return the filter `where` with a list of values for each column; reject unknown columns."""
    wanted = {name: as_list(value) for name, value in (where or {}).items()}
    for name in wanted:
        if name not in columns:
            raise UnknownColumnError(
                f"where: the filter uses the unknown column {name!r}; the {table} table has the "
                f"columns {', '.join(columns)}"
            )
    return wanted


def filter_rows(frame: pd.DataFrame, wanted: Mapping[str, list[Any]]) -> pd.DataFrame:
    """Keep the rows with the `wanted` values, ignoring the columns that `frame` lacks."""
    for name, values in wanted.items():
        if name in frame.columns:
            # Some values are stored under another name, such as "classes" for "classification".
            spellings = SPELLINGS.get(name, {})
            aliases = [stored for documented, stored in spellings.items() if documented in values]
            numbers = []
            if "." in name and frame[name].dtype.kind == "f":  # a numeric setting
                stored = frame[name].dropna().unique().tolist()
                numbers = [number for value in values for number in rounding.meant(value, stored)]
            is_wanted = frame[name].isin([*values, *aliases, *numbers])
            # A run without an optional component has no value where a user writes "none".
            if "none" in values and name in map(selector_key, OPTIONAL_SLOTS):
                is_wanted |= frame[name].isna()
            frame = frame[is_wanted]
    return frame


def with_run_positions(frame: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """Return `frame` with the column `RUN_POSITION`, which locates each row's run in `runs`."""
    codes, run_ids = frame["run_id"].factorize()  # Many rows repeat one run ID.
    position_of_run = dict(zip(runs["run_id"].tolist(), range(len(runs)), strict=True))
    positions = np.array([position_of_run[run_id] for run_id in run_ids.tolist()], int)
    return frame.assign(**{RUN_POSITION: positions[codes]})


def join_runs(frame: pd.DataFrame, runs: pd.DataFrame, columns: list[str]) -> pd.DataFrame:
    """Replace the column `RUN_POSITION` of `frame` by the columns of each row's run.

    The result begins with `columns`. Any other columns, such as custom metrics, come last.
    """
    import pandas as pd  # The import takes a third of a second, so it is done only when needed.

    # For the positions [0, 0, 1], `take` returns the first run twice, and then the second run.
    positions = frame.pop(RUN_POSITION).to_numpy(int)
    settings = runs.drop(columns="run_id")
    constants = _constant_texts(settings, len(frame))
    run_of_each_row = settings.drop(columns=[*constants]).take(positions).reset_index(drop=True)
    extra = [name for name in frame.columns if name not in columns]
    return pd.concat([frame, run_of_each_row, *constants.values()], axis=1)[columns + extra]


def _constant_texts(runs: pd.DataFrame, length: int) -> dict[str, pd.Series]:
    """Return the text columns in which all runs agree, with `length` rows each.

    Such settings would take half of a long table's memory. Arrow's arrays are immutable, so all
    chunks of a column can be the same one.
    """
    import pandas as pd

    num_chunks = math.ceil(length / _CHUNK_ROWS)
    if num_chunks < 2:
        return {}
    constants = {}
    for name, column in runs.items():
        is_arrow_text = isinstance(column.array, pd.arrays.ArrowStringArray)
        if is_arrow_text and column.nunique(dropna=False) == 1:
            chunk = column.iloc[:1].repeat(_CHUNK_ROWS)
            constants[str(name)] = pd.concat([chunk] * num_chunks, ignore_index=True).iloc[:length]
    return constants
