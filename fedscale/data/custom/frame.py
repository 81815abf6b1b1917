"""Frame: a table's columns as features. Which are used, and what becomes of words and gaps."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import numpy as np

from fedscale.data.custom import parsing
from fedscale.data.custom.table import TEXT_COLUMNS, BadData, few, key_of

if TYPE_CHECKING:
    import pyarrow as pa

MANY_WORDS = 100
"""Different words up to which a column holds categories."""
_ID = re.compile(r"(^|[\W_])(id|uid|uuid|guid)$|^(index|idx|nr|no|row|rows|#)\.?$", re.I)
_CAMEL = re.compile(r"[a-z](ID|Id)$")
"""Names of columns that number or name the rows: PassengerId, customer_id, index."""


@dataclass(frozen=True)
class Features:
    """What became of columns.

    Attributes:
        items: float32 (N, d).
        names: of the d features.
        used: columns that they come from.
        left: columns that are left out → why.
        notes: what else people should know.
    """

    items: np.ndarray
    names: tuple[str, ...]
    used: tuple[str, ...]
    left: dict[str, str]
    notes: tuple[str, ...]


@dataclass(frozen=True)
class Frame:
    """Columns that are no numbers of one kind yet.

    Attributes:
        columns: all of them.
        train: rows of the training table, which come first: what a column is, they decide.
    """

    columns: pa.Table
    train: int = field(default=0)

    def __len__(self) -> int:
        """Return the number of rows."""
        return int(self.columns.num_rows)

    def hashed(self) -> Iterator[np.ndarray]:
        """Yield arrays that stand for what is in the columns."""
        import pyarrow.types as kinds

        columns = self.columns.columns
        known = (kinds.is_integer, kinds.is_floating, kinds.is_boolean)
        if all(any(is_kind(c.type) for is_kind in known) and not c.null_count for c in columns):
            yield np.stack([column.to_numpy().astype(np.float32) for column in columns], axis=1)
            return
        for name, column in zip(self.columns.column_names, columns, strict=True):
            yield np.array([name, *map(str, column.to_pylist())])

    def joined(self, test: Frame) -> Frame:
        """Return the rows of a training and of a test table.

        Raises:
            BadData: the second lacks a column, or has another kind of it.
        """
        import pyarrow as pa

        names = self.columns.column_names
        if lacking := [name for name in names if name not in test.columns.column_names]:
            raise BadData(f"has no column {few(lacking)} in its test set")
        try:
            both = pa.concat_tables(
                [self.columns, test.columns.select(names)], promote_options="permissive"
            )
        except pa.ArrowException as error:
            raise BadData(
                f"has other columns in its test set ({str(error).splitlines()[0][:90]})"
            ) from None
        return Frame(both, len(self))

    def text(self, asked: str = "") -> str:
        """Return the column that holds the samples as texts; "" = the columns are features.

        Args:
            asked: its name, if it was given. Else no column may be of use as a feature.

        Raises:
            BadData: it is not there, is no text, or several may be it.
        """
        names = self.columns.column_names
        if asked:
            name_there = next((name for name in names if key_of(name) == key_of(asked)), None)
            if name_there is None:
                raise BadData(f"has no column data.text={asked}; its columns are {few(names, 30)}")
            if not _is_words(self.columns[name_there]):
                raise BadData(f"data.text={asked}: has {self.columns[name_there].type}, no texts")
            return name_there
        texts = []
        for name, column in zip(names, self.columns.columns, strict=True):
            column = _readable(name, column)
            train = column[: self.train or len(column)]
            if not _useless(name, column, train):
                return ""
            if _is_words(column) and not _is_id(name) and _many_words(train):
                texts.append(name)
        usual = {key_of(name): name for name in texts}
        if name_there := next((usual[name] for name in TEXT_COLUMNS if name in usual), None):
            return name_there
        if len(texts) > 1:
            raise BadData(f"has texts in {few(texts)}; say data.text=NAME")
        return texts[0] if texts else ""

    def features(self, training: np.ndarray) -> Features:
        """Return the columns as numbers.

        Args:
            training: (N,) bool, the samples that clients train on: their words become features, and
                their mean stands for what is missing.

        Raises:
            BadData: no column can be used; a value is infinite.
        """
        parts: list[np.ndarray] = []
        names: list[str] = []
        used: list[str] = []
        notes: list[str] = []
        left: dict[str, str] = {}
        gaps: dict[str, int] = {}
        for name, column in zip(self.columns.column_names, self.columns.columns, strict=True):
            column = _readable(name, column)
            if why := _useless(name, column, column[: self.train or len(column)]):
                left[name or "a column without a name"] = why
                continue
            used.append(name)
            if _is_words(column):
                numbers, words = _one_hot(column, training)
                names += [f"{name}={word}" for word in words]
                parts.append(numbers)
                none = f"; {column.null_count:,} rows have none" if column.null_count else ""
                notes.append(f"column {name} is {len(words)} features, one for each word{none}")
                continue
            values, count = _filled(name, column, training)
            gaps |= {name: count} if count else {}
            names.append(name)
            parts.append(values[:, None])
        if not parts:
            raise BadData(f"has no column that can be used ({reasons(left)})")
        if gaps:
            most = sorted(gaps, key=lambda name: -gaps[name])
            text = few([f"{gaps[name]:,} of {name}" for name in most], 6)
            notes.append(f"missing values ({text}) count as the mean of the others")
        if left:
            notes.append(f"left out: {reasons(left)}")
        items = np.concatenate(parts, axis=1)
        return Features(items, tuple(names), tuple(used), left, tuple(notes))


def reasons(left: dict[str, str]) -> str:
    """Say which columns are left out, and why."""
    return few([f"{name} ({why})" for name, why in left.items()], 8)


def _readable(name: str, column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Return a column as numbers, days or words, whatever type it is written in."""
    import pyarrow as pa
    import pyarrow.compute as pc
    import pyarrow.types as kinds

    if kinds.is_dictionary(column.type):  # categories of pandas
        column = column.cast(column.type.value_type)
    if kinds.is_decimal(column.type):
        return column.cast(pa.float64())
    if kinds.is_string(column.type) or kinds.is_large_string(column.type):
        return parsing.typed(name, pc.utf8_trim_whitespace(column))
    return column


def _is_words(column: pa.ChunkedArray) -> bool:
    import pyarrow.types as kinds

    return bool(kinds.is_string(column.type) or kinds.is_large_string(column.type))


def _is_id(name: str) -> bool:
    return bool(_ID.search(name.strip()) or _CAMEL.search(name.strip()))


def _many_words(train: pa.ChunkedArray) -> bool:
    """Whether a column of words has too many different ones for categories."""
    import pyarrow.compute as pc

    return bool(pc.count_distinct(train).as_py() > min(MANY_WORDS, max(2, len(train) / 2)))


def _useless(name: str, column: pa.ChunkedArray, train: pa.ChunkedArray) -> str:
    """Say why a column is no feature, or return ""."""
    import pyarrow.compute as pc
    import pyarrow.types as kinds

    if train.null_count == len(train):
        return "empty"
    if not name.strip() or name.startswith("Unnamed: "):
        return "numbers of the rows"
    if _is_id(name):
        return "an ID"
    if _is_words(column):
        many = pc.count_distinct(train).as_py()
        if _many_words(train):
            first = next(filter(None, train[:50].to_pylist()), "")
            if re.match(r"\d{1,2}/\d{1,2}/\d{4}", first):
                return f"days as {first} may begin with the day or the month: write 2024-12-31"
            return f"{many:,} different words"
        return "" if many > 1 or train.null_count else "always the same"
    if kinds.is_timestamp(column.type) or kinds.is_date(column.type):
        return ""
    if kinds.is_boolean(column.type):
        return ""
    if not (kinds.is_integer(column.type) or kinds.is_floating(column.type)):
        return f"{column.type}"
    return "numbers of the rows" if _counts(train) else ""


def _counts(column: pa.ChunkedArray) -> bool:
    """Whether the values are whole numbers in a row, each once, in whatever order."""
    import pyarrow.compute as pc

    bounds = pc.min_max(column).as_py()
    if len(column) < 10 or column.null_count or bounds["max"] - bounds["min"] != len(column) - 1:
        return False
    values = np.sort(column.to_numpy())
    return bool((np.diff(values) == 1).all())


def _one_hot(column: pa.ChunkedArray, training: np.ndarray) -> tuple[np.ndarray, list[str]]:
    """Return 0 and 1 for each word that is among the training samples, and these words."""
    import pyarrow as pa
    import pyarrow.compute as pc

    words = sorted(pc.unique(column.filter(pa.array(training)).drop_null()).to_pylist())
    place = pc.index_in(column, pa.array(words, column.type)).to_numpy()
    return (place[:, None] == np.arange(len(words))).astype(np.float32), words


def _filled(name: str, column: pa.ChunkedArray, training: np.ndarray) -> tuple[np.ndarray, int]:
    """Return numbers, the mean of the training samples for those that are missing, and how many."""
    import pyarrow as pa
    import pyarrow.compute as pc
    import pyarrow.types as kinds

    if kinds.is_temporal(column.type):
        column = column.cast(pa.timestamp("us"), safe=False).cast(pa.int64()).cast(pa.float64())
        days = pc.fill_null(column, np.nan).to_numpy() / 86_400e6
        # Counted from the first one: float32 has no room for hours beside 20,000 days.
        values = days - np.nanmin(days)
    else:
        if kinds.is_boolean(column.type):
            column = column.cast(pa.uint8())
        values = pc.fill_null(column.cast(pa.float64(), safe=False), np.nan).to_numpy()
    if infinite := int(np.isinf(values).sum()):
        raise BadData(f"column {name}: {infinite:,} values are infinite; mend or empty them")
    missing = np.isnan(values)
    if missing.any():
        known = values[training & ~missing]
        values = np.where(missing, known.mean() if len(known) else 0.0, values)
    return values.astype(np.float32), int(missing.sum())
