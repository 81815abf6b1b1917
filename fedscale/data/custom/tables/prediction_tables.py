"""Convert a table of new samples to model inputs, using the columns of the training table.

`TableReader.as_table` accepts the forms in which users pass rows, and `TableReader.extract_samples`
takes from the resulting Arrow table what training took from its own: texts, whole samples or
encoded features. The class `Preprocessor` calls both, and converts the result further.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.custom import hub
from fedscale.data.custom.python import objects
from fedscale.data.custom.table import (
    TEXT_COLUMNS,
    BadDataError,
    EncodedImages,
    join_first,
    name_key,
)
from fedscale.data.custom.tables import columns, month_names, parsing
from fedscale.data.custom.tables.frame import ColumnEncoder, is_string, without_dictionary
from fedscale.data.custom.text import conversations

if TYPE_CHECKING:
    import pyarrow as pa

log = logging.getLogger("fedscale.data.custom.preprocessing")  # the public module's logger


@dataclass(frozen=True)
class TableReader:
    """Reads new tables in the way in which a model's training data was read.

    Attributes:
        inputs: the training table's input columns, in order; empty if there was no such table.
        encoders: the encoder of each feature column.
        file_format: the delimiter, decimal mark and header of the training file.
        settings: the saved settings, whose keys "parts", "text" and "sample" may name columns.
        shape: the shape of one encoded training sample.
    """

    inputs: list[str]
    encoders: list[ColumnEncoder]
    file_format: parsing.FileFormat
    settings: Mapping[str, Any]
    shape: tuple[int, ...]

    def as_table(self, samples: Any) -> pa.Table | None:
        """Convert tabular prediction inputs to an Arrow table; return None for other inputs.

        Unnamed columns get the column names of the training data.
        """
        import pandas as pd

        # A Hugging Face dataset is a table, unless a transform changes its rows as they are read.
        if hub.is_dataset(samples) and not hub.is_transformed(samples):
            return hub.to_arrow(samples)
        # A model that was trained on a table, and so has `inputs`, accepts three more forms.
        if self.inputs and isinstance(samples, Mapping):
            # The samples are columns, as in {"age": [31, 45]}, or one row, as in {"age": 31}.
            by_column = {name: np.atleast_1d(cells) for name, cells in samples.items()}
            return self._table_of_frame(pd.DataFrame(by_column))
        first_row = next(iter(samples), None) if self.inputs and isinstance(samples, list) else None
        if isinstance(first_row, Mapping):
            # The samples have one dict per row, as in [{"age": 31}, {"age": 45}].
            return self._table_of_frame(pd.DataFrame(samples))
        if self.encoders and isinstance(samples, np.ndarray | list):
            return self._table_of_raw_rows(samples)
        return self._table_of_frame(samples)

    def _table_of_raw_rows(self, samples: Any) -> pa.Table | None:
        """Convert a list or an array of rows such as [[31, "Paris"], [45, "Rome"]] to a table.

        The values must be in the order of the training columns. Return None if the rows have
        another length, or are already encoded as features.
        """
        import pandas as pd

        rows = np.asarray(samples, object) if isinstance(samples, list) else samples
        has_one_value_per_column = rows.shape[1:] == (len(self.inputs),)
        if has_one_value_per_column and not self._is_encoded(samples):
            return objects.to_arrow(pd.DataFrame(rows, columns=self.inputs))
        return None

    def _is_encoded(self, samples: Any) -> bool:
        """Return whether prediction inputs are already encoded as the model's features.

        They must be numeric, free of NaN, and shaped like the encoded training samples.
        """
        array = np.asarray(samples)
        numeric = array.dtype.kind in "buif" and not np.isnan(array).any()
        return numeric and array.shape[1:] == self.shape

    def _table_of_frame(self, frame: Any) -> pa.Table | None:
        """Convert a pandas, Polars or Arrow table to Arrow; return None for any other value."""
        table = objects.to_arrow(frame)
        # `numbered` is the number of columns of a training file without a header, and otherwise 0.
        training_lacked_header = self.file_format.numbered > 0
        if table is not None and training_lacked_header:
            return self._name_columns_by_position(table)
        return table

    def _name_columns_by_position(self, table: pa.Table) -> pa.Table:
        """Give a table the column names "1", "2", … of a training file that had no header.

        Suppose that the file had three columns, of which the first was the label. A table with two
        columns then gets the names of the inputs, "2" and "3", and one with three gets all names.
        """
        table = columns.without_index(table)
        if set(table.column_names) == set(self.inputs):
            return table
        all_columns = [str(number) for number in range(1, self.file_format.numbered + 1)]
        for names in (self.inputs, all_columns):
            if len(names) == table.num_columns:
                return table.rename_columns(names).replace_schema_metadata(table.schema.metadata)
        raise BadDataError(
            f"the table has {table.num_columns} columns, but the model was trained on a file with "
            f"{len(self.inputs)} unnamed input columns; pass those columns in the order of the "
            "training file"
        )

    def extract_samples(self, table: pa.Table, texts: bool) -> Any:
        """Convert a table of prediction inputs to model inputs, ignoring unneeded columns."""
        if not len(table):
            raise BadDataError("the table has no rows; pass at least one row to predict on")
        if conversation_columns := self.settings.get("parts"):
            return _sentence_pairs(table, conversation_columns)
        if texts:  # The model is a language model.
            return self._texts(table)
        # "sample" names the column that has held a whole sample, such as an image, in each cell.
        if name := self.settings.get("sample"):
            return _whole_samples(table, name)

        # `name_key` normalizes a name, so that "Blood Type" matches "blood_type".
        given_keys = {name_key(name) for name in table.column_names}
        has_training_columns = any(
            name_key(encoder.name) in given_keys for encoder in self.encoders
        )
        if has_training_columns:
            return self._encode_columns(table)
        return self._as_features(table)

    def _texts(self, table: pa.Table) -> list[str]:
        """Return the texts in the column that training used, or else in one with a usual name."""
        name = self.settings.get("text")
        if not name:
            name = columns.find_column(table.column_names, TEXT_COLUMNS) or "text"
        return [text or "" for text in _column(table, name).to_pylist()]

    def _encode_columns(self, table: pa.Table) -> np.ndarray:
        """Return the features (N, D) of a table, by encoding each column as in training."""
        mark = self._decimal_mark(table)
        features = [
            _encode(encoder, _column(table, encoder.name), mark) for encoder in self.encoders
        ]
        return np.concatenate(features, axis=1)

    def _as_features(self, table: pa.Table) -> np.ndarray:
        """Take columns that training has not seen as the features (N, D), without encoding them."""
        try:
            inputs = columns.without_index(table).columns
            return np.stack([column.cast("float64", safe=False).to_numpy() for column in inputs], 1)
        except ValueError, NotImplementedError:
            expected_input = (
                f"the columns {join_first(self.inputs, 8)}" if self.inputs else "a numeric array"
            )
            raise BadDataError(
                f"the model has no encoding for columns {join_first(table.column_names)}, which "
                f"are not all numeric and were not seen in training; pass {expected_input} instead"
            ) from None

    def _decimal_mark(self, table: pa.Table) -> str:
        """Return the decimal mark ("." or ",") for parsing a table of prediction inputs.

        It is the training file's, unless the delimiter differs; then it is detected again.
        """
        separator = parsing.FileFormat.of(table).separator  # "" unless read from a text file
        if separator in ("", self.file_format.separator):
            return self.file_format.decimal
        numeric_columns = {  # Only the encoder of a categorical column has `categories`.
            encoder.name: _column(table, encoder.name)
            for encoder in self.encoders
            if encoder.categories is None
        }
        mark, _ = parsing.detect_decimal_mark(numeric_columns, semicolons=separator == ";")
        return mark


def _sentence_pairs(table: pa.Table, names: Sequence[str]) -> list[tuple[str, str]]:
    """Return a pair of texts per row, from the columns of a sentence pair or a conversation."""
    import pyarrow as pa

    rows = pa.table({name: _column(table, name) for name in names})
    # Each row is read as a list of messages, and split into (earlier messages, last message).
    return list(map(conversations.as_pair, conversations.encode_examples(rows)))


def _whole_samples(table: pa.Table, name: str) -> list[Any]:
    """Return the samples of a column in which each cell is an image file or a list of numbers."""
    items, _ = columns.read_samples(_column(table, name), name)
    if isinstance(items, EncodedImages):
        return [items.get(number) for number in range(len(items))]
    return list(items)


def _column(table: pa.Table, name: str) -> pa.ChunkedArray:
    """Return a column by its name, or else by its name in another case or spelling."""
    if table.schema.get_field_index(name) >= 0:
        return table[name]
    if match := columns.find_column(table.column_names, [name_key(name)]):
        return table[match]
    raise BadDataError(
        f"the table lacks column {name}, which this model was trained on; add that column (the "
        f"table has {join_first(table.column_names, 30)})"
    )


def _encode(encoder: ColumnEncoder, column: pa.ChunkedArray, decimal_mark: str) -> np.ndarray:
    """Encode a column of prediction inputs as features, using the `encoder` fitted in training.

    The column keeps its training type: a categorical column stays categorical even if all its new
    values look like numbers.
    """
    if encoder.categories is not None:
        return _encode_categories(encoder, column, encoder.categories)
    return _encode_numbers_or_dates(encoder, column, decimal_mark)


def _encode_categories(
    encoder: ColumnEncoder, column: pa.ChunkedArray, categories: Iterable[str]
) -> np.ndarray:
    """Encode a categorical column, and warn about values outside the training `categories`."""
    text = parsing.to_strings(column)
    if unseen := sorted(set(text.unique().to_pylist()) - {*categories, "", None}):
        log.warning(
            "column %s: unseen categories are encoded as zeros: %s",
            encoder.name,
            join_first(unseen),
        )
    return encoder.encode(text)


def _encode_numbers_or_dates(
    encoder: ColumnEncoder, column: pa.ChunkedArray, decimal_mark: str
) -> np.ndarray:
    """Parse a column if it has strings, check that it has its training type, and encode it."""
    import pyarrow as pa

    name = encoder.name
    expects_dates = encoder.origin is not None  # Only the encoder of a date column has an origin.
    column = without_dictionary(column)
    if is_string(column):
        text = parsing.without_open_ends(parsing.to_strings(column))
        dates = parsing.parse_dates(text, encoder.date_format) if expects_dates else None
        if expects_dates and dates is None:
            dates = month_names.parse_dates(text)
        column = parsing.parse_column(name, text, decimal_mark) if dates is None else dates

    # A column that still has strings could not be parsed. One with only nulls may have any type.
    is_unparsed = is_string(column) or pa.types.is_nested(column.type)
    has_wrong_type = is_unparsed or pa.types.is_temporal(column.type) != expects_dates
    if has_wrong_type and len(column.drop_null()):
        first_values = [str(value)[:40] for value in column.drop_null()[:3].to_pylist()]
        expected = "dates" if expects_dates else "numbers"
        raise BadDataError(
            f"column {name} must contain {expected}, as it did in training, "
            f"but it has {join_first(first_values)}; correct that column in the data to predict on"
        )
    features = encoder.encode(column)
    if np.isnan(features).any():  # The model file of a private run has no means to fill in.
        raise BadDataError(
            f"column {name} has missing values, and this private model has no mean to replace "
            "them; fill them in, or save the model with public_statistics=True"
        )
    return features
