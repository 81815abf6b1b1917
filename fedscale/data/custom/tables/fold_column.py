"""Read the folds of a cross-validation from a column, as scikit-learn's `PredefinedSplit` does."""

from __future__ import annotations

import math
import re
from contextlib import suppress
from typing import TYPE_CHECKING

import numpy as np

from fedscale.data.custom.identities import as_strings
from fedscale.data.custom.table import TESTS, TRAINS, BadDataError, join_first, name_key

if TYPE_CHECKING:
    import pyarrow as pa

ALWAYS_TRAINS = -1
HELD_OUT = -2
"""Marks the rows of a final test set, which no fold uses."""
_FOLD_NAME = re.compile(r"(k|cv|strat|test|val|valid)?_?folds?_?(id|idx|index|no|nr|num|number)?")
_MAX_FOLDS = 1000


def _distinct_values(column: pa.ChunkedArray) -> tuple[list[str], np.ndarray]:
    """Return a column's values, with "" for a missing one, and each row's index among them."""
    strings = as_strings(column).fill_null("").combine_chunks().dictionary_encode()
    spellings = [_normalized(value) for value in strings.dictionary.to_pylist()]
    values, inverse = np.unique(spellings, return_inverse=True)
    return values.tolist(), inverse[strings.indices.to_numpy()]


def _normalized(value: str) -> str:
    with suppress(ValueError):
        number = float(value)
        if math.isnan(number):
            return ""
        if number.is_integer():
            return str(int(number))
    return value.lower()


def _fold_names(values: list[str]) -> list[str]:
    """Return the values that name folds, with fold2 before fold10."""
    names = [value for value in values if value not in ("", str(ALWAYS_TRAINS), *TESTS)]
    return sorted(names, key=lambda name: re.sub(r"\d+", lambda n: n[0].zfill(20), name))


def count_folds(column: pa.ChunkedArray) -> int:
    """Return the number of folds that a column names, or 0 if it names splits or nothing."""
    values, _ = _distinct_values(column)
    count = len(_fold_names(values))
    return count if 2 <= count <= _MAX_FOLDS and set(values).isdisjoint(TRAINS) else 0


def read_folds(name: str, column: pa.ChunkedArray, folds: int) -> tuple[np.ndarray, str]:
    """Return each row's fold, counted from 0, and a note on how the values were read.

    Raises:
        BadDataError: a row has no value, or the column has another number of folds.
    """
    values, codes = _distinct_values(column)
    if "" in values:
        raise BadDataError(
            f"data.split_column={name}: {np.count_nonzero(codes == values.index('')):,} rows have "
            f"no fold; fill them in, with {ALWAYS_TRAINS} for a row that always trains"
        )
    names = _fold_names(values)
    if len(names) != folds:
        raise BadDataError(
            f"data.split_column={name}: the column names {len(names)} folds "
            f"({join_first(names, 6)}); {_settings(len(names))}"
        )
    numbers = dict.fromkeys(TESTS, HELD_OUT) | {fold: number for number, fold in enumerate(names)}
    by_value = np.array([numbers.get(value, ALWAYS_TRAINS) for value in values])
    note = f"the folds come from column {name}"
    if names != [str(number) for number in range(folds)]:
        note += f", whose values {join_first(names, 6)} are data.fold=0 to {folds - 1}"
    return by_value[codes], note


def _settings(folds: int) -> str:
    return f"set data.folds={folds}, and data.fold to the values 0 to {folds - 1}"


def numbers_folds(name: str, column: pa.ChunkedArray) -> bool:
    """Return whether a column has the name and the values of a column of folds."""
    if not _FOLD_NAME.fullmatch(name_key(name)):
        return False
    return 0 < count_folds(column) <= len(column) // 2
