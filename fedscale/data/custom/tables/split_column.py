"""Divide samples by a column that names their splits, whichever reader has parsed them."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.custom.folders.split_names import names_both_splits, split_words
from fedscale.data.custom.identities import value_columns
from fedscale.data.custom.table import (
    BadDataError,
    EncodedImages,
    Info,
    RawSplit,
    join_first,
    name_key,
)
from fedscale.data.custom.tables.chosen_columns import require_columns, without_columns
from fedscale.data.custom.tables.columns import divide_rows
from fedscale.data.custom.tables.fold_column import HELD_OUT, count_folds, read_folds
from fedscale.data.custom.tables.frame import (
    MAX_CATEGORIES,
    Frame,
    is_prose,
    is_string,
    without_dictionary,
)
from fedscale.data.custom.text.texts import Texts

if TYPE_CHECKING:
    import pyarrow as pa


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
        if count_folds(available[name]):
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
        train, test = divide_rows(name, available[name], partial(_select, train, name))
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
        if isinstance(values, Texts):
            return Texts.of(values[row] for row in rows.tolist())
        return None if values is None else values[rows]

    fields = "items", "labels", "clients", "indices", "_related", "_other_columns"
    return replace(split, **{name: take(getattr(split, name)) for name in fields})


def unstated_split_warnings(train: RawSplit) -> Iterator[str]:
    """Warn about each column whose values are names of splits, although it divides nothing."""
    kept = train.items._kept if isinstance(train.items, Frame) else ()
    for name, column in value_columns(train).items():
        if name not in kept and (values := _split_names_in(name, column)):
            yield (
                f"column {name} names splits ({join_first(values)}), but does not divide the "
                f"data; set data.split_column={name}, or remove the column"
            )


def _split_names_in(name: str, column: pa.ChunkedArray) -> list[str]:
    """Return a column's values if at least half name splits, among them training and test."""
    column = without_dictionary(column)
    if not is_string(column) or is_prose(name, column):
        return []
    distinct = column.unique().drop_null()
    if len(distinct) > min(MAX_CATEGORIES, len(column) // 2):  # such as the paths train/1.png
        return []
    names = sorted(value for value in distinct.to_pylist() if split_words(value))
    is_majority = 2 * len(names) >= len(distinct)
    return names if is_majority and names_both_splits("\n".join(names)) else []
