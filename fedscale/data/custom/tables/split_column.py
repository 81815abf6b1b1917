"""Divide samples by a column that names their splits, whichever reader has parsed them."""

from __future__ import annotations

import re
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.custom.folders.split_names import (
    names_both_splits,
    plain_split_names,
    split_words,
)
from fedscale.data.custom.identities import value_columns
from fedscale.data.custom.lazy_samples import LazySamples
from fedscale.data.custom.metadata import ReadOptions
from fedscale.data.custom.packing import InputArrays
from fedscale.data.custom.table import (
    COLUMNS_REVISION,
    FILE,
    FOLDER,
    TRAINS,
    BadDataError,
    EncodedImages,
    Info,
    RawSplit,
    join_first,
    name_key,
)
from fedscale.data.custom.tables.chosen_columns import (
    match_columns,
    require_columns,
    without_columns,
)
from fedscale.data.custom.tables.columns import divide_rows
from fedscale.data.custom.tables.fold_column import HELD_OUT, count_folds, numbers_folds, read_folds
from fedscale.data.custom.tables.frame import (
    MAX_CATEGORIES,
    Frame,
    has_high_cardinality,
    is_number_or_boolean,
    is_prose,
    is_string,
    without_dictionary,
)
from fedscale.data.custom.text.texts import Texts

if TYPE_CHECKING:
    import pyarrow as pa

_FLAG = re.compile(r"(?:is|in)_?(train|training|test|testing|val|valid|validation|holdout)(_?set)?")
"""Matches the names of binary columns that mark a split, such as is_test."""
_EVERYDAY_FLAG = re.compile(r"in_?(training|testing)")


def apply_split_column(
    train: RawSplit, test: RawSplit | None, wanted: str, folds: int = 0
) -> tuple[RawSplit, RawSplit | None]:
    """Divide a reader's result by the column that `data.split_column` names.

    If the column numbers `folds` instead of naming splits, the training split gets these numbers.
    """
    setting = f"data.split_column={wanted}"
    if train._fold_numbers is not None:
        return train, test
    if name_key(train._split_column) != name_key(wanted):
        available = value_columns(train)
        name, *others = require_columns("data.split_column", wanted, available)
        if others:
            raise BadDataError(f"{setting}: only one column can mark the splits; choose one")
        marks = _split_marks(name, available[name])
        if marks is None and count_folds(available[name]):
            return _with_folds(train, name, folds), test
        if train._split_column:
            raise BadDataError(
                f"{setting}: column {train._split_column} also marks splits; add "
                f"data.exclude_columns={train._split_column}"
            )
        if test:
            raise BadDataError(
                f"{setting}: the data already has a separate test set; remove the setting, or "
                "pass all rows as one set"
            )
        column = available[name] if marks is None else marks
        train, test = divide_rows(name, column, partial(_select, train, name))
        train = train.with_notes(Info(f"the splits come from column {name}"))
        test = replace(test, note="") if test else None
    if test is None:
        raise BadDataError(f"{setting}: the column marks no test rows; write 'test' in it for them")
    return train, test


def _with_folds(samples: RawSplit, name: str, folds: int) -> RawSplit:
    """Move the column `name` from the inputs to the fold numbers, and drop any test rows."""
    numbers, note = read_folds(name, value_columns(samples)[name], folds)
    is_used = numbers != HELD_OUT
    train = replace(_select(samples, name, is_used), _fold_numbers=numbers[is_used])
    if not is_used.all():
        unused = np.count_nonzero(~is_used)
        train = train.with_notes(f"{unused:,} rows are not used, because {name} holds them out")
    return train.with_notes(Info(note))


def _select(split: RawSplit, dropped: str, is_selected: np.ndarray) -> RawSplit:
    """Return some of a split's samples, without the column `dropped`."""
    import pyarrow as pa

    rows = np.flatnonzero(is_selected)

    def take(values: Any) -> Any:
        if isinstance(values, Frame):
            return replace(values, columns=take(values.columns))
        if isinstance(values, pa.Table):
            return without_columns(values.take(rows), [dropped])
        if isinstance(values, EncodedImages):
            return replace(
                values,
                count=len(rows),
                get=lambda number: values.get(int(rows[number])),
                name=lambda number: values.name(int(rows[number])),
            )
        if isinstance(values, InputArrays | LazySamples):
            raise BadDataError(
                f"field {dropped} cannot divide samples with several inputs or random transforms; "
                "pass a tuple (train, test) of Subsets"
            )
        if isinstance(values, Texts):
            return Texts.of(values[row] for row in rows.tolist())
        return None if values is None else values[rows]

    fields = "items", "labels", "clients", "indices", "_related", "_sampling", "_other_columns"
    return replace(split, **{name: take(getattr(split, name)) for name in fields})


def apply_unnamed_columns(
    train: RawSplit, test: RawSplit | None, options: ReadOptions
) -> tuple[RawSplit, RawSplit | None]:
    """Use a column that states the splits or folds, although `data.split_column` does not name it.

    If the data is already divided, such a column is only left out of the features.

    Raises:
        BadDataError: several columns could divide the data, or `data.folds` does not fit.
    """
    columns = value_columns(train)
    for setting in (options.keep_columns, options.group_by, options.text):
        named, _ = match_columns(setting, columns)
        columns = {name: column for name, column in columns.items() if name not in named}
    if not isinstance(train.items, Frame):
        columns = {name: column for name, column in columns.items() if name not in (FOLDER, FILE)}
    marks = {name: _split_marks(name, column) for name, column in columns.items()}
    of_splits = [name for name in columns if marks[name] is not None]
    unclear = [name for name in of_splits if not _plainly_splits(name, marks[name], columns[name])]
    of_splits = [name for name in of_splits if name not in unclear]
    of_folds = [name for name, column in columns.items() if numbers_folds(name, column)]
    unused = [*of_splits, *of_folds]
    has_folds = train._fold_numbers is not None
    if train.built_in or train._has_item_fields:
        return train, test
    if unclear and not of_splits and test is None and not has_folds:
        name = unclear[0]
        raise BadDataError(
            f"column {name} may or may not mark the test rows; set data.split_column={name} if it "
            f"does, data.keep_columns={name} if it is a feature, or data.exclude_columns={name}"
        )
    if of_splits and test is None and not has_folds:
        name = _only_column(of_splits, "splits")
        train, test = divide_rows(name, marks[name], partial(_select, train, name))
        note = f"the splits come from column {name}; data.exclude_columns={name} ignores it"
        train = replace(train.with_notes(Info(note)), revision=COLUMNS_REVISION)
        test = replace(test, note="") if test else None
    if of_folds and not has_folds and (options.folds or test is None):
        name = _only_column(of_folds, "folds")
        count = count_folds(value_columns(train)[name])
        if count != options.folds:
            raise BadDataError(
                f"column {name} numbers {count} folds, which a random split would mix; set "
                f"data.folds={count} to use them, or name the column in data.exclude_columns "
                "(or in data.keep_columns if it is a feature)"
            )
        train = replace(_with_folds(train, name, count), revision=COLUMNS_REVISION)
    if unused and isinstance(train.items, Frame):
        inputs = [name for name in unused if name in train.items.columns.column_names]
        reasons = dict.fromkeys(inputs, "marks splits")
        train = replace(train, items=train.items.leaving_out(reasons))
    return train, test


def _only_column(names: list[str], noun: str) -> str:
    if len(names) > 1:
        raise BadDataError(
            f"several columns mark {noun} ({join_first(names)}); set data.split_column to one of "
            "them, or name them all in data.exclude_columns to split at random"
        )
    return names[0]


def _split_marks(name: str, column: pa.ChunkedArray) -> pa.ChunkedArray | None:
    """Return each row's split if the column marks training and held-out rows, or else None."""
    import pyarrow as pa
    import pyarrow.compute as pc

    column = without_dictionary(column)
    if flag := _FLAG.fullmatch(name_key(name)):
        is_binary = is_number_or_boolean(column) and set(column.unique().to_pylist()) == {0, 1}
        sides = ("train", "test") if flag[1] in TRAINS else ("test", "train")
        return pc.if_else(column.cast(pa.bool_()), *sides) if is_binary else None
    names = _split_names_in(name, column)
    if not names_both_splits("\n".join(plain_split_names(names))):  # as for "Fitness test"
        return None
    words = pa.array([split_words(value)[0].split for value in names], column.type)
    return pc.coalesce(words.take(pc.index_in(column, pa.array(names, column.type))), column)


def _plainly_splits(name: str, marks: pa.ChunkedArray, column: pa.ChunkedArray) -> bool:
    """Return whether a column has nothing but splits, of which training is the largest."""
    counts = {row["values"]: row["counts"] for row in marks.drop_null().value_counts().to_pylist()}
    if max(counts.values()) > sum(counts.get(word, 0) for word in TRAINS):
        return False
    if _FLAG.fullmatch(name_key(name)):
        return not _EVERYDAY_FLAG.fullmatch(name_key(name))
    values = without_dictionary(column).unique().drop_null().to_pylist()
    return len(plain_split_names(values)) == len(values)


def _split_names_in(name: str, column: pa.ChunkedArray) -> list[str]:
    """Return a column's values if at least half name splits, among them training and test."""
    column = without_dictionary(column)
    if not is_string(column) or is_prose(name, column) or has_high_cardinality(column):
        return []
    distinct = column.unique().drop_null()
    if len(distinct) > min(MAX_CATEGORIES, len(column) // 2):  # such as the paths train/1.png
        return []
    names = sorted(value for value in distinct.to_pylist() if split_words(value))
    is_majority = 2 * len(names) >= len(distinct)
    return names if is_majority and names_both_splits("\n".join(names)) else []
