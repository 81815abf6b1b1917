"""Find the columns of a table that identify groups of rows, such as the visits of one patient."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING

import numpy as np

from fedscale.data.custom.table import name_key
from fedscale.data.custom.tables.column_sample import ColumnSample, is_below_chance
from fedscale.data.custom.tables.frame import is_id, is_string

if TYPE_CHECKING:
    import pyarrow as pa

_PERSON = re.compile(
    r"(patient|subject|subj|participant|mrn)[\W_]*(id|no|nr|nbr|num|number|code)?\.?"
)
_MIN_PERSONS = 3
_MIN_GROUPS = 5
_MANY_GROUPS = 20
"""With fewer values, a column may well be a category, such as the type of a ward."""
_MAX_GROUP_SHARE = 0.2
_CATEGORY_ROWS = 20
"""Strings with this many rows per value need further evidence that they are no categories."""


def names_persons(name: str, column: pa.ChunkedArray) -> bool:
    """Return whether a column has the numbers or codes of patients or subjects."""
    import pyarrow.compute as pc

    if not _PERSON.fullmatch(name_key(name)):
        return False
    is_topic = (
        name_key(name) == "subject"
        and is_string(column)
        and not pc.all(pc.match_substring_regex(column[:200], r"^\S*\d\S*$")).as_py()
    )
    return not is_topic and len(column.drop_null().unique()) >= _MIN_PERSONS


def is_group_id(
    name: str, codes: np.ndarray, sample: ColumnSample, clients: np.ndarray | None
) -> bool:
    """Return whether an ID that is not a feature groups the rows; `codes` numbers its values."""
    count = np.count_nonzero(np.bincount(codes))
    if not _MIN_GROUPS <= count < len(codes):
        return False
    within, _, by_chance = sample.distances(codes[sample.rows].astype(np.float64))
    if is_below_chance(within, by_chance, share=1):
        return True
    if not is_id(name) or count < _MANY_GROUPS:
        return False
    if clients is None:
        return True
    pairs = np.sort(clients * (codes.max() + 1) + codes)  # Each client may number its own rows.
    return bool((pairs[1:] == pairs[:-1]).any())


def features_like_ids(
    sample: ColumnSample, features: Mapping[str, pa.ChunkedArray]
) -> Iterator[str]:
    """Yield the features that act as the IDs of groups, judging by their values alone.

    Rows with the same ID have similar labels. Unlike adjacent measurements, adjacent IDs do not.
    """
    for name, column in features.items():
        values = sample.values[name]
        _, sizes = np.unique(values[~np.isnan(values)], return_counts=True)
        if len(sizes) < _MANY_GROUPS or not 1 < sizes.max() <= _MAX_GROUP_SHARE * len(values):
            continue
        within, between, by_chance = sample.distances(values)
        if not is_below_chance(within, by_chance, share=0.5):
            continue
        if is_string(column):
            has_small_groups = len(column) < _CATEGORY_ROWS * len(column.unique())
            acts_as_id = has_small_groups or sample.has_alike_rows(name)
        else:
            acts_as_id = between.mean() > max(by_chance.mean() / 2, 2 * within.mean())
        if acts_as_id:
            yield name
