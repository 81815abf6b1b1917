"""Show an optional component that a run lacks as the value "none", by which users switch it off.

The stored tables have a null instead, and so do the DataFrames and CSV files of summaries.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any

import pandas as pd

from fedscale.core.keys import OPTIONAL_SLOTS, selector_key

NONE = "none"
SELECTORS = tuple(selector_key(slot) for slot in OPTIONAL_SLOTS)
"""The settings that choose these components, such as `compression.name`."""


def shown_value(key: str, value: Any) -> Any:
    """Return a run's value of a setting, or `NONE` for a component that it lacks."""
    return NONE if key in SELECTORS and pd.isna(value) else value


def with_none(records: pd.DataFrame, keys: Iterable[str] = SELECTORS) -> pd.DataFrame:
    """Return a table of runs or rounds with the `shown_value` of the settings `keys`."""
    filled = [key for key in keys if key in SELECTORS and key in records]
    return records.assign(**{key: records[key].astype(object).fillna(NONE) for key in filled})


def summary_with_none(rows: pd.DataFrame) -> pd.DataFrame:
    """Like `with_none`, but a summary's references keep the null of their fixed settings."""
    filled = with_none(rows)
    for key in rows.filter(SELECTORS):
        has_values = rows[key].notna().groupby([rows["reference"], rows["name"]]).transform("any")
        filled[key] = filled[key].where(has_values | ~rows["reference"])
    return filled


def none_first(key: str, order: Sequence[Any]) -> Sequence[Any]:
    """Return the order of a setting's values, in which `NONE` leads unless it has a place."""
    return [NONE, *order] if key in SELECTORS and NONE not in order else order
