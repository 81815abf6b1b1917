"""State in titles, captions and tables how many samples the runs on a data subset used.

A run uses a subset if `data.train_size` or `data.test_size` leaves out samples, which makes its
score incomparable with published ones. A `Subset` holds the dataset's name and the numbers of
training and test samples that a run used.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import Any

import pandas as pd

from fedscale.config.subsets import SETTINGS, Subset, subset_of
from fedscale.report.table import markup
from fedscale.report.table.model import TextTable

COLUMNS = ("subset.train_samples", "subset.test_samples")
_MAX_LISTED = 8
"""The most subsets that a caption lists."""


def subsets(records: pd.DataFrame) -> list[Subset]:
    """Return the distinct subsets that the runs in any table from `fedscale.load` use."""
    return [subset for subset in _distinct(records) if subset]


def _distinct(records: pd.DataFrame) -> list[Subset | None]:
    """Return the distinct subsets of the runs, with None for those that use the whole dataset."""
    runs = records.filter(["run_id", "warnings", *SETTINGS])
    if "run_id" in runs:
        runs = runs.drop_duplicates("run_id").drop(columns="run_id")
    if "warnings" in runs:
        runs = runs.assign(warnings=_size_warnings(runs["warnings"]))
    if runs.empty:
        return []
    values = runs.to_numpy(object, copy=True)
    values[pd.isna(values)] = None
    rows = dict.fromkeys(map(tuple, values))
    found = (subset_of(dict(zip(runs.columns, row, strict=True))) for row in rows)
    return list(dict.fromkeys(found))


def _size_warnings(warnings: pd.Series) -> pd.Series:
    """Reduce each run's warnings, which are separated by semicolons, to those about sample counts.

    A run that could not use the requested size states the actual one in a warning that starts like
    "data.train_size=505". Any other warning would only make equal subsets look different.
    """
    texts = warnings.fillna("").map(str).astype(object)
    return texts.str.findall(r"data\.\w+_size=[^;]*").map("; ".join)


def title(records: pd.DataFrame) -> str:
    """Return the part of a title that gives the sample counts of subsets, or ""."""
    distinct_subsets = _distinct(records)
    used_subsets = [subset for subset in distinct_subsets if subset]
    if not used_subsets:
        return ""
    # `counts` returns a text such as "2,000 training and 500 test samples".
    texts = (
        subset.counts(totals=False) if subset else "all samples" for subset in distinct_subsets
    )
    distinct_texts = list(dict.fromkeys(texts))
    # A title has no room to list more than two training set sizes, so it gives their range. A
    # count of 0 means that the size is unknown.
    sizes = {subset.train.used for subset in used_subsets if subset.train.used}
    if len(sizes) > 2:
        return f"subsets of {min(sizes):,} to {max(sizes):,} training samples"
    return " or ".join(distinct_texts)


def caption(records: pd.DataFrame) -> str:
    """Return a caption's sentence about the subsets that the runs use, or ""."""
    distinct_subsets = _distinct(records)
    texts = [f"{subset.counts()} of {subset.name}" for subset in distinct_subsets if subset]
    if not texts:
        return ""
    some_use_whole_dataset = None in distinct_subsets
    start = "Some runs use" if some_use_whole_dataset else "The runs use"
    listed = ", ".join(texts[:_MAX_LISTED])
    if len(texts) > _MAX_LISTED:
        listed += f" and {len(texts) - _MAX_LISTED:,} more"
    return f"{start} a subset: {listed}."


def stated_in(table: TextTable, runs: pd.DataFrame) -> TextTable:
    """Return the table with the sample counts of any subsets in its caption and its data."""
    sentence = markup.plain(caption(runs))
    if sentence not in table.caption:
        table = replace(table, caption=f"{table.caption} {sentence}".strip())
    return table if table.data is None else replace(table, data=with_counts(table.data, runs))


def with_counts(table: pd.DataFrame, runs: pd.DataFrame) -> pd.DataFrame:
    """Return a summary table with the `COLUMNS` added, if any of its `runs` uses a subset.

    The table has one row per configuration. An added cell is null if the row's runs use the whole
    dataset, or different subsets.
    """
    distinct_subsets = _distinct(runs)
    has_counts = COLUMNS[0] in table
    if not any(distinct_subsets) or table.empty or has_counts:
        return table

    # If all runs use the same subset, all rows get the same counts.
    is_uniform = len(distinct_subsets) == 1
    rows = (
        [_sample_counts(distinct_subsets)] * len(table)
        if is_uniform
        else _counts_by_row(table, runs)
    )
    added = pd.DataFrame(rows, index=table.index, columns=[*COLUMNS], dtype="Int64")
    return table.assign(**{name: added[name] for name in COLUMNS})


def _counts_by_row(table: pd.DataFrame, runs: pd.DataFrame) -> list[list[int | None]]:
    """Return the sample counts of the runs that match each row of a summary table."""
    keys = [key for key in ("name", "case", *SETTINGS) if key in table]
    # The table's column "name" holds a run's label if it has one, and otherwise its method.
    named_runs = runs.assign(name=runs["label"].where(runs["label"] != "", runs["method"]))
    # A row is identified by its (column, value) pairs. Rows with equal pairs are looked up once.
    pairs_by_row = [tuple(row.dropna().items()) for _, row in table[keys].iterrows()]
    counts = {
        pairs: _sample_counts(_distinct(_runs_with(named_runs, pairs)))
        for pairs in set(pairs_by_row)
    }
    return [counts[pairs] for pairs in pairs_by_row]


def _runs_with(runs: pd.DataFrame, pairs: Iterable[tuple[Any, Any]]) -> pd.DataFrame:
    """Return the runs that have all (column, value) `pairs`, ignoring columns that `runs` lacks."""
    matching = runs
    for key, value in pairs:
        if key in runs:
            matching = matching[matching[key] == value]
    return matching


def _sample_counts(distinct_subsets: list[Subset | None]) -> list[int | None]:
    """Return the numbers of training and test samples if there is a single subset."""
    subset = distinct_subsets[0] if len(distinct_subsets) == 1 else None
    if not subset:
        return [None, None]
    return [subset.train.used or None, subset.test.used or None]  # A count of 0 means unknown.
