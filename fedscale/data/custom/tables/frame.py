"""Encode table columns as features: column selection, one-hot encoding and mean imputation.

A `Frame` holds a table's input columns. `Frame.text` decides whether they are text data, and
`Frame.features` encodes them otherwise. Only the training rows decide how a column is used. Notes
are messages for the user: an `Info` is only printed, and a plain string is also saved as a warning.

`infer_type` first parses a column's strings as numbers or dates where it can. `_reason_to_ignore`
then rules out the columns that are not features, such as IDs and free text.

`name_key` normalizes the case and spacing of a column name.
"""

from __future__ import annotations

import logging
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np
from rich.filesize import decimal

from fedscale.core.containers.slicing import batch_slices
from fedscale.data.custom import offsets
from fedscale.data.custom.labels import similar_names
from fedscale.data.custom.table import (
    COLUMNS_REVISION,
    TEXT_COLUMNS,
    BadDataError,
    Info,
    join_first,
    name_key,
    names_by_key,
)
from fedscale.data.custom.tables import month_names, parsing
from fedscale.data.custom.tables.string_columns import FIRST_ROWS, trim
from fedscale.data.process_memory import process_memory
from fedscale.data.size_limits import text_sizes

if TYPE_CHECKING:
    import pyarrow as pa

_log = logging.getLogger(__name__)

_LARGE_ENCODING_BYTES = 10**9
"""Size above which the one-hot encoding of a column is announced."""
_BLOCK_ROWS = 16_384
"""Rows are encoded in blocks, whose intermediate arrays fit into the processor's cache."""
_MAX_CAST_BYTES = 1000
"""A dictionary-encoded column with a longer string is decoded in a slower way."""
MAX_CATEGORIES = 100
"""Maximum number of distinct strings in a categorical column."""
_MAX_KEPT_CATEGORIES = 1000
"""The same limit for a column in `data.keep_columns`."""
_ID = re.compile(r"(^|[\W_])(id|uid|uuid|guid)$|^(idx|nr|#)\.?$|^no\.$", re.I)
_CAMEL_CASE_ID = re.compile(r"[a-z](ID|Id)$")
"""Together with `_ID`, matches names of identifier columns: PassengerId, customer_id, idx."""
COUNTER = re.compile(r"(index|no|rows?)\.?", re.I)
"""Matches everyday words that may name a row counter, or else a quantity such as nitric oxide."""
_EXPECTED_REPEATS = 10


@dataclass(frozen=True)
class ColumnEncoder:
    """Converts one table column to numeric features, identically for training and prediction.

    Attributes:
        name: the column's name.
        categories: the one-hot categories, or None for a numeric or date column.
        mean: the training mean, which replaces missing numbers.
        origin: for a date column, the earliest date in days since 1970.
        date_format: how the dates were written, if they were parsed from strings.
        offset: what is subtracted from numbers that are too large to vary in float32.
    """

    name: str
    categories: list[str] | None = None
    mean: float = 0.0
    origin: float | None = None
    date_format: str = ""
    offset: float = 0.0

    @staticmethod
    def fit(name: str, column: pa.ChunkedArray, training: np.ndarray) -> ColumnEncoder:
        """Learn a column's one-hot categories or imputation mean from its `training` rows."""
        import pyarrow as pa
        import pyarrow.compute as pc

        if is_string(column):
            present = pc.unique(column.filter(pa.array(training))).drop_null()
            return ColumnEncoder(name, sorted(present.to_pylist()))
        values = _to_floats(name, column)
        # Dates count from the earliest one: float32 is too coarse for times since 1970.
        origin = float(np.nanmin(values)) if pa.types.is_temporal(column.type) else None
        known = values[training & ~np.isnan(values)]
        known -= origin or 0.0
        offset = offsets.of_column(known)
        mean = float(known.mean()) - offset if len(known) else 0.0
        return ColumnEncoder(name, None, mean, origin, offset=offset)

    def encode(self, column: pa.ChunkedArray) -> np.ndarray:
        """Encode a table column as float32 features (N, d); unseen categories become all zeros."""
        import pyarrow as pa
        import pyarrow.compute as pc

        if self.categories is not None:
            codes = pc.index_in(column, pa.array(self.categories, column.type)).to_numpy()
            return (codes[:, None] == np.arange(len(self.categories))).astype(np.float32)
        values = _to_floats(self.name, column) - (self.origin or 0.0) - self.offset
        return np.where(np.isnan(values), self.mean, values).astype(np.float32)[:, None]


@dataclass(frozen=True)
class Features:
    """The feature matrix of a table, and how it was derived.

    Attributes:
        items: float32 (N, d).
        names: the names of the d features.
        used: the columns that were encoded.
        left: the ignored columns, each with the reason.
        notes: messages for the user.
        encoders: one encoder per used column.
        _revision: the number with which these features mark the dataset's hash, or 0.
    """

    items: np.ndarray
    names: tuple[str, ...]
    used: tuple[str, ...]
    left: dict[str, str]
    notes: tuple[str, ...]
    encoders: tuple[ColumnEncoder, ...] = ()
    _revision: int = 0


@dataclass(frozen=True)
class Frame:
    """The input columns of a table before they are encoded.

    Attributes:
        columns: the table without its label and client columns.
        train: number of leading training rows, which decide how a column is used; 0 means all.
        _kept: the columns that `data.keep_columns` makes features.
        _left_out: the reason, by name, for each column whose values show that it is no feature.
    """

    columns: pa.Table
    train: int = field(default=0)
    _kept: tuple[str, ...] = ()
    _left_out: Mapping[str, str] = field(default_factory=dict)
    _parsed: dict[str, tuple[pa.ChunkedArray, bool]] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )
    _reasons: dict[tuple[str, pa.DataType], str] = field(
        default_factory=dict, init=False, repr=False, compare=False
    )

    def __len__(self) -> int:
        """Return the number of rows."""
        return int(self.columns.num_rows)

    def hashed(self) -> Iterator[np.ndarray]:
        """Yield the arrays from which the table's content hash is computed."""
        columns = self.columns.columns
        # A table of only numbers is hashed as one matrix, and any other as strings with its names.
        if all(is_number_or_boolean(column) and not column.null_count for column in columns):
            yield np.stack([column.to_numpy().astype(np.float32) for column in columns], axis=1)
            return
        for name, column in zip(self.columns.column_names, columns, strict=True):
            yield np.array([name, *map(str, column.to_pylist())], object)

    def joined(self, test: Frame, _split_name: str = "test") -> Frame:
        """Append the rows of another split to these rows, matching columns by name.

        Raises:
            BadDataError: a column is missing from the test set or has an incompatible type.
        """
        import pyarrow as pa

        names = self.columns.column_names
        if missing := [name for name in names if name not in test.columns.column_names]:
            raise BadDataError(
                f"the {_split_name} set lacks column {join_first(missing)}, which the training set "
                "has; use the same columns in both sets"
            )
        try:
            both = parsing.concatenate([self.columns, test.columns.select(names)])
        except pa.ArrowException as error:
            raise BadDataError(
                f"column types differ between the training and {_split_name} sets "
                f"({str(error).splitlines()[0][:90]}); give each column the same type in both sets"
            ) from None
        return Frame(both, self.train or len(self), self._kept, self._left_out)

    def leaving_out(self, reasons: Mapping[str, str]) -> Frame:
        """Return this table with more columns that are no features, each with its reason."""
        frame = replace(self, _left_out={**self._left_out, **reasons})
        frame._parsed.update(self._parsed)
        frame._reasons.update(self._reasons)
        return frame

    def typed(self, name: str) -> pa.ChunkedArray:
        """Return a column as numbers, dates or strings."""
        column, _ = self._feature_column(name)
        return column

    def feature_columns(self) -> dict[str, pa.ChunkedArray]:
        """Return the typed columns that `features` encodes.

        Raises:
            BadDataError: a value is infinite.
        """
        features = {}
        for name in self.columns.column_names:
            column = self.typed(name)
            if self._why_ignored(name, column):
                continue
            if _is_number(column):
                _check_range(name, column.to_numpy())
            features[name] = column
        return features

    def _why_ignored(self, name: str, column: pa.ChunkedArray) -> str:
        """Return why a typed column is not a feature, or ""."""
        if name in self._left_out:
            return self._left_out[name]
        training_rows = self._training_rows(column)
        if name in self._kept:
            _check_keepable(name, training_rows)
            return ""
        key = name, column.type  # Only `typed` parses the names of months.
        if key not in self._reasons:
            self._reasons[key] = _reason_to_ignore(name, column, training_rows)
        return self._reasons[key]

    def _feature_column(self, name: str) -> tuple[pa.ChunkedArray, bool]:
        if name not in self._parsed:
            self._parsed[name] = self._parse(name, self.columns[name])
        return self._parsed[name]

    def _parse(self, name: str, raw: pa.ChunkedArray) -> tuple[pa.ChunkedArray, bool]:
        """Return a column as numbers, dates or strings, and whether it had the names of months.

        Dates with such names are parsed only in a column that would otherwise be ignored. A column
        that is usable as categories stays so, because the same run ID must give the same features.
        """
        column = infer_type(name, raw)
        is_free = is_string(column) and name not in self._kept and not is_id(name, column)
        if not (is_free and has_high_cardinality(self._training_rows(column))):
            return column, False
        dates = month_names.parse_dates(column)
        return (column, False) if dates is None else (dates, True)

    def _missing_cells(self, names: Sequence[str]) -> np.ndarray:
        """Return a mask (columns, N) of the empty cells in the named columns."""
        columns = map(self.typed, names)
        return np.stack([column.is_null(nan_is_null=True).to_numpy() for column in columns])

    def has_missing_numbers(self, names: Sequence[str]) -> bool:
        """Return whether a mean replaces some cell of the named columns."""
        columns = map(self.typed, names)
        return any(_count_missing(column) for column in columns if not is_string(column))

    def left_out_note(self) -> str:
        """Return the message about the columns that `leaving_out` has named, or ""."""
        if not self._left_out:
            return ""
        return Info(
            f"these columns are left out: {format_ignored(dict(self._left_out))}; "
            "data.keep_columns makes them features"
        )

    def has_features(self) -> bool:
        """Return whether any column is usable as a numeric or categorical feature."""
        for name in self.columns.column_names:
            column = infer_type(name, self.columns[name])
            if not self._why_ignored(name, column):
                return True
        return False

    def _training_rows(self, column: pa.ChunkedArray) -> pa.ChunkedArray:
        """Return the leading rows that decide how a column is used."""
        return column[: self.train or len(column)]

    def text(self, asked: str = "") -> str:
        """Return the name of the column to use as text input, or "" for ordinary tabular data.

        Args:
            asked: the value of `data.text`. If it is empty, a text column is chosen only when no
                column is usable as a feature.

        Raises:
            BadDataError: the column is missing or is not text, or the choice is ambiguous.
        """
        names = self.columns.column_names
        if asked:
            match = next((name for name in names if name_key(name) == name_key(asked)), None)
            if match is None:
                raise BadDataError(
                    f"no column matches data.text={asked}; the columns are "
                    f"{join_first(names, 30)}, so set data.text to one of them"
                )
            if not is_string(self.columns[match]):
                raise BadDataError(
                    f"data.text={asked}: the column has type {self.columns[match].type}; choose a "
                    "column that contains strings"
                )
            return match
        return self._detect_text_column()

    def _detect_text_column(self) -> str:
        """Return the column of free text, or "" if there is none or some column is a feature."""
        names = self.columns.column_names
        text_names = []
        for name, raw in zip(names, self.columns.columns, strict=True):
            column = infer_type(name, raw)
            training_rows = self._training_rows(column)
            if not self._why_ignored(name, column):
                return ""
            if (
                is_string(column)
                and not is_id(name, column)
                and has_high_cardinality(training_rows)
            ):
                text_names.append(name)
        # A column with one of the usual names in `TEXT_COLUMNS` takes precedence.
        by_key = names_by_key(text_names)
        if match := next((by_key[name] for name in TEXT_COLUMNS if name in by_key), None):
            return match
        if len(text_names) > 1:
            raise BadDataError(
                f"several columns contain text ({join_first(text_names)}); set data.text=NAME to "
                "use one of them, or data.text=FIRST+SECOND for a prompt and its response or for a "
                "sentence pair"
            )
        return text_names[0] if text_names else ""

    def features(self, training: np.ndarray) -> Features:
        """Encode the table's numeric, date and categorical columns as a feature matrix.

        Args:
            training: (N,) mask of the rows from which categories and means are learned.

        Raises:
            BadDataError: no column is usable, or a value is infinite.
        """
        encoders = []
        feature_names: list[str] = []
        notes: list[str] = []
        ignored: dict[str, str] = {}  # the reason, by column name
        missing_counts: dict[str, int] = {}
        revision = 0
        date_formats = parsing.FileFormat.of(self.columns).dates  # by column, where known
        for name, raw in zip(self.columns.column_names, self.columns.columns, strict=True):
            column, has_month_names = self._feature_column(name)
            if reason := self._why_ignored(name, column):
                ignored[name or "an unnamed column"] = reason
                continue
            if has_month_names:
                revision = max(revision, month_names.REVISION)
            if name not in self._kept and (_has_id_name(name) or COUNTER.fullmatch(name.strip())):
                revision = COLUMNS_REVISION
            encoder = ColumnEncoder.fit(name, column, training)
            if holds_dates(column):
                date_format = date_formats.get(name) or parsing.date_format(raw)
                encoder = replace(encoder, date_format=date_format)
            if encoder.categories:
                _check_one_hot_size(name, len(self), len(encoder.categories), len(feature_names))
            encoders.append(encoder)
            if encoder.categories is not None:
                feature_names += [f"{name}={category}" for category in encoder.categories]
                notes += _category_notes(name, column, len(encoder.categories))
            else:
                feature_names.append(name)
                if num_missing := _count_missing(column):
                    missing_counts[name] = num_missing
        if not encoders:
            raise BadDataError(
                f"no column is usable as a feature: {format_ignored(ignored)}; add a numeric or "
                "categorical column, or name one in data.keep_columns"
            )
        if any(encoder.offset for encoder in encoders):
            revision = max(revision, offsets.REVISION)
            notes.append(offsets.NOTE)
        if missing_counts:
            notes.append(_missing_values_note(missing_counts))
        if unusable := {name: why for name, why in ignored.items() if name not in self._left_out}:
            notes.append(f"ignored columns: {format_ignored(unusable)}")
            notes.append(Info("to use such a column as a feature, name it in data.keep_columns"))
        return Features(
            items=self._encode(encoders, len(feature_names)),
            names=tuple(feature_names),
            used=tuple(encoder.name for encoder in encoders),
            left=ignored,
            notes=tuple(notes),
            encoders=tuple(encoders),
            _revision=revision,
        )

    def _encode(self, encoders: Sequence[ColumnEncoder], width: int) -> np.ndarray:
        """Return the float32 matrix (N, width) of the encoders' features."""
        items = np.empty((len(self), width), np.float32)
        for rows in batch_slices(len(self), _BLOCK_ROWS):
            parts = [encoder.encode(self.typed(encoder.name)[rows]) for encoder in encoders]
            np.concatenate(parts, axis=1, out=items[rows])
        return items


def _check_one_hot_size(name: str, rows: int, categories: int, earlier_features: int) -> None:
    """Refuse one-hot features that cannot fit into memory, and announce large ones."""
    feature_bytes = rows * np.dtype(np.float32).itemsize
    size = feature_bytes * categories
    if size < _LARGE_ENCODING_BYTES:
        return
    cause = f"column {name}: {categories:,} one-hot features of {rows:,} rows take {decimal(size)}"
    remedy = "merge rare categories, or name the column in data.exclude_columns"
    joined_size = size + feature_bytes * earlier_features
    if 2 * joined_size > process_memory():  # Storing the matrix copies it.
        raise BadDataError(f"{cause}, too much to encode in this machine's memory; {remedy}")
    _log.warning("%s, so loading may take minutes; to avoid this, %s", cause, remedy)


def _count_missing(column: pa.ChunkedArray) -> int:
    """Count the nulls and NaNs in a column."""
    import pyarrow.compute as pc

    return int(pc.sum(pc.is_null(column, nan_is_null=True)).as_py() or 0)


def _missing_values_note(missing_counts: dict[str, int]) -> str:
    """Return the warning on imputed values, which lists the columns with the most first."""
    worst = sorted(missing_counts, key=lambda name: -missing_counts[name])
    counts = join_first([f"{missing_counts[name]:,} in column {name}" for name in worst], 6)
    return f"missing values ({counts}) are replaced by the training mean"


def _category_notes(name: str, column: pa.ChunkedArray, count: int) -> Iterator[str]:
    """Yield a message that a column is one-hot encoded, and a warning if spellings vary in it."""
    empty = f"; {column.null_count:,} rows are empty" if column.null_count else ""
    yield Info(
        f"column {name} is one-hot encoded as {count} features{empty}{_text_advice(name, column)}"
    )
    if note := similar_names(column.unique().drop_null().to_pylist(), "categories"):
        yield f"column {name}: {note}"


def _text_advice(name: str, column: pa.ChunkedArray) -> str:
    """Return the advice to append to a message about a column of free text, or else ""."""
    return f"; set data.text={name} to train on its texts" if is_prose(name, column) else ""


def is_prose(name: str, column: pa.ChunkedArray) -> bool:
    """Return whether a column holds free text, judging by its name or its words per cell."""
    import pyarrow.compute as pc

    if not is_string(column):
        return False
    # The starts of the first cells suffice. Categories rarely have more than three words.
    starts = pc.utf8_slice_codeunits(column[:200].drop_null(), 0, 100_000)
    words = pc.count_substring_regex(starts, r"[^\W\d]{2,}")
    mean_words = pc.mean(words).as_py() or 0
    return mean_words > 3 or name_key(name) in TEXT_COLUMNS


def format_ignored(left: dict[str, str]) -> str:
    """Format the columns excluded from the features, each with its reason, for a message."""
    return join_first([f"{name} ({reason})" for name, reason in left.items()], 8)


def infer_type(name: str, column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Convert a column to numbers, dates or strings, whichever its values represent."""
    import pyarrow as pa
    import pyarrow.types as kinds

    column = without_dictionary(column)
    if kinds.is_decimal(column.type) or kinds.is_float16(column.type):  # Arrow lacks their kernels.
        return column.cast(pa.float64())
    if is_string(column):
        return parsing.parse_column(name, trim(column))
    return column


def without_dictionary(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Undo Arrow's dictionary encoding, with which it stores a `pandas.Categorical`."""
    import pyarrow as pa
    import pyarrow.compute as pc

    if not pa.types.is_dictionary(column.type):
        return column
    value_type = column.type.value_type
    if (pc.max(text_sizes(column)).as_py() or 0) <= _MAX_CAST_BYTES:
        return column.cast(value_type)
    # Arrow's cast would reserve the mean size of the distinct values for every row.
    strings = pa.array(column.to_pylist(), value_type)
    return strings if isinstance(strings, pa.ChunkedArray) else pa.chunked_array([strings])


def is_string(column: pa.ChunkedArray) -> bool:
    """Return whether a column holds strings."""
    import pyarrow.types as kinds

    return bool(kinds.is_string(column.type) or kinds.is_large_string(column.type))


def is_id(name: str, column: pa.ChunkedArray) -> bool:
    """Return whether a column has the name of an identifier, and values that fit it."""
    if not COUNTER.fullmatch(name.strip()):
        return _has_id_name(name) and not has_fractions(column)
    if is_string(column):
        return has_high_cardinality(column)
    return _is_number(column) and (_is_row_number(column) or counts_with_gaps(column.to_numpy()))


def _has_id_name(name: str) -> bool:
    return bool(_ID.search(name.strip()) or _CAMEL_CASE_ID.search(name.strip()))


def has_fractions(column: pa.ChunkedArray) -> bool:
    """Return whether a column has numbers that are not whole."""
    import pyarrow.types as kinds

    return kinds.is_floating(column.type) and bool((np.modf(column.to_numpy())[0] > 0).any())


def counts_with_gaps(values: np.ndarray) -> bool:
    """Return whether distinct integers are so dense that measurements would have repeated."""
    ordered = np.sort(values.astype(np.float64))
    if not len(ordered) or not (np.diff(ordered) >= 1).all() or np.modf(ordered)[0].any():
        return False
    return bool(len(ordered) ** 2 / 2 > _EXPECTED_REPEATS * np.ptp(ordered))


def has_high_cardinality(training_rows: pa.ChunkedArray) -> bool:
    """Return whether a string column has too many distinct values to be categorical."""
    import pyarrow.compute as pc

    limit = min(MAX_CATEGORIES, max(2, len(training_rows) / 2))
    parts = training_rows[:FIRST_ROWS], training_rows
    return any(pc.count_distinct(rows).as_py() > limit for rows in parts)


def _reason_to_ignore(name: str, column: pa.ChunkedArray, training_rows: pa.ChunkedArray) -> str:
    """Return why a table column is unusable as a feature, such as "an ID"; otherwise ""."""
    import pyarrow.compute as pc

    if training_rows.null_count == len(training_rows):
        return "empty"
    if not name.strip() or name.startswith("Unnamed: "):  # pandas' name for a nameless column
        return "row numbers"
    if is_id(name, training_rows):
        return "an ID"
    if is_string(column):
        num_distinct = pc.count_distinct(training_rows).as_py()
        if has_high_cardinality(training_rows):
            first = next(filter(None, training_rows[:50].to_pylist()), "")
            if re.match(r"\d{1,2}/\d{1,2}/\d{4}", first):
                return f"dates like {first} may be day-first or month-first; write 2024-12-31"
            if month_names.looks_like_date(first):
                return f"some dates like {first} are unclear or invalid; write 2024-12-31 23:59"
            return f"{num_distinct:,} distinct strings{_text_advice(name, column)}"
        # An empty cell counts as another value.
        varies = num_distinct > 1 or training_rows.null_count > 0
        return "" if varies else "constant"
    if not converts_to_floats(column):
        return f"{column.type}"  # The reason is the unsupported type itself.
    return "row numbers" if _is_number(column) and _is_row_number(training_rows) else ""


def _is_number(column: pa.ChunkedArray | pa.Array) -> bool:
    import pyarrow.types as kinds

    return bool(kinds.is_integer(column.type) or kinds.is_floating(column.type))


def is_number_or_boolean(column: pa.ChunkedArray | pa.Array) -> bool:
    """Return whether a column holds numbers or booleans."""
    import pyarrow.types as kinds

    return bool(_is_number(column) or kinds.is_boolean(column.type))


def holds_dates(column: pa.ChunkedArray) -> bool:
    """Return whether a column holds dates, with or without times."""
    import pyarrow.types as kinds

    return bool(kinds.is_timestamp(column.type) or kinds.is_date(column.type))


def converts_to_floats(column: pa.ChunkedArray) -> bool:
    """Return whether a column holds numbers, booleans or dates."""
    return is_number_or_boolean(column) or holds_dates(column)


def _check_keepable(name: str, training_rows: pa.ChunkedArray) -> None:
    """Raise a BadDataError if a column in `data.keep_columns` cannot be encoded."""
    if training_rows.null_count == len(training_rows):
        problem = "is empty"
    elif converts_to_floats(training_rows):
        return
    elif not is_string(training_rows):
        problem = f"has the type {training_rows.type}"
    elif len(training_rows.unique()) > _MAX_KEPT_CATEGORIES:
        problem = f"has more than {_MAX_KEPT_CATEGORIES:,} categories"
    else:
        return
    raise BadDataError(
        f"data.keep_columns: column {name} {problem}, so it cannot be a feature; convert it to "
        "numbers, or remove it from the setting"
    )


def _is_row_number(column: pa.ChunkedArray) -> bool:
    """Return whether a column looks like row numbers: consecutive integers in any order."""
    if len(column) < 10 or column.null_count:
        return False
    values = column.to_numpy()
    if values.max().item() - values.min().item() != len(column) - 1:
        return False
    return bool((np.diff(np.sort(values)) == 1).all())


def _to_floats(name: str, column: pa.ChunkedArray) -> np.ndarray:
    """Convert a column to float64, with dates as days since 1970 and missing values as NaN."""
    import pyarrow as pa

    if pa.types.is_temporal(column.type):
        column = column.cast(pa.timestamp("us"), safe=False).cast(pa.int64()).cast(pa.float64())
        values = column.to_numpy() / 86_400e6  # microseconds per day
    else:
        values = column.cast(pa.float64(), safe=False).to_numpy()
    _check_range(name, values)
    return values


def _check_range(name: str, values: np.ndarray) -> None:
    largest = np.finfo(np.float32).max
    if num_infinite := np.count_nonzero((values > largest) | (values < -largest)):
        raise BadDataError(
            f"column {name}: {num_infinite:,} values are infinite or too large for float32; "
            "correct them or leave those cells empty"
        )
