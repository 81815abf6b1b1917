"""Apply a training set's preprocessing to new samples, so that a loaded model accepts raw data.

`Preprocessor.__call__` narrows its input step by step: it reads a path, encodes a table or drops a
dataset's labels, tokenizes texts or decodes images, and finally matches the training arrays'
format. The training samples' dtype gives their kind: uint8 for images (H, W, 3), float32 for
features, and int64 for token IDs.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.custom import (
    columns,
    conversations,
    decoding,
    delimited,
    hub,
    objects,
    parsing,
    readers,
    table_files,
    torch_datasets,
    torch_loaders,
    values,
)
from fedscale.data.custom._packing import InputArrays, InputLayout
from fedscale.data.custom.frame import ColumnEncoder
from fedscale.data.custom.listing import IMAGE_EXTENSIONS, list_files
from fedscale.data.custom.table import (
    SAMPLES,
    TEXT_COLUMNS,
    BadDataError,
    EncodedImages,
    join_first,
    name_key,
)

if TYPE_CHECKING:
    import pyarrow as pa

log = logging.getLogger(__name__)


class Preprocessor:
    """Encodes raw prediction inputs (tables, images, arrays) in the same way as the training data.

    It is built from the sample description that is stored with every run and saved model. The
    description's `preprocessing` entry is a JSON object whose keys are all optional:

    - `inputs`: the table's columns other than the label, client and split, in order.
    - `columns`: the fields of a `ColumnEncoder` for each feature column.
    - `file`: the fields of the table's `FileFormat`.
    - `sample`, `text`: the column that held whole samples, or texts.
    - `parts`: the columns of a sentence pair or a conversation.
    - `layout`, `stacked`: how a sample's several inputs were packed, or that they were stacked.
    - `shift`, `shrink`: the arguments with which image files were decoded.

    Standardization is a separate step; see `data.scaling`.
    """

    def __init__(self, description: Mapping[str, Any]) -> None:
        """Restore the training data's dtype, shape and column encodings from saved metadata.

        The metadata of models from older releases has no `preprocessing` key.
        """
        dtype, shape = description["kinds"][0]  # There is one pair per source dataset.
        self.dtype = np.dtype(dtype)
        self.shape = tuple(shape)
        # These are the original values of black and white, per channel for standardized images.
        self.pixel_range = tuple(description.get("black_white", (0.0, 1.0)))
        self.settings = json.loads(description.get("preprocessing") or "{}")
        self.layout = InputLayout.read(description.get("preprocessing", ""))
        # Training resized its images if it had an image size (`side`) or decoded image files.
        self.resizes = bool(description.get("side")) or "shift" in self.settings
        self.inputs: list[str] = self.settings.get("inputs", [])
        self.encoders = [ColumnEncoder(**fields) for fields in self.settings.get("columns", ())]
        self.file_format = parsing.FileFormat(**self.settings.get("file", {}))

    def __call__(
        self, samples: Any, tokenize: Callable[[Sequence[str]], np.ndarray] | None = None
    ) -> np.ndarray:
        """Return the samples as an array (N, …), encoded like the training set.

        Args:
            samples: an array, tensor, table, dataset or loader; a list of texts, images or image
                paths; or the path of a table, .npz file, image or image folder.
            tokenize: converts texts to token IDs, for a language model.

        Raises:
            BadDataError: the samples do not match the training data.
        """
        if self.layout:  # The model has several inputs, which are packed into one row per sample.
            names = [name for name, _, _ in self.layout.entries]
            return self.layout.pack(_input_arrays(samples, names).arrays)
        if self.settings.get("stacked") and isinstance(samples, tuple):
            samples = np.stack([objects.to_array(part) for part in samples], axis=1)
        # For a language model, a string is a text and not a path.
        if isinstance(samples, os.PathLike) or (isinstance(samples, str) and not tokenize):
            samples = self._read(os.path.expanduser(samples))
        are_sentence_pairs = "parts" in self.settings and isinstance(samples, list)
        if (table := self._as_table(samples)) is not None:
            samples = self._from_table(table, texts=tokenize is not None)
        elif not are_sentence_pairs:
            samples = _without_labels(samples)

        # The samples are now texts, images or numbers.
        if tokenize and not _is_numeric_array(samples):
            return tokenize(samples if isinstance(samples, str) else list(samples))
        if torch_datasets.is_image(samples):
            samples = [samples]
        if _is_image_list(samples):
            return self._decode(samples)
        array = self._from_array(objects.to_array(samples))
        are_token_lists = self.dtype.kind == "i" and isinstance(samples, list) and array.ndim == 2
        if are_token_lists and not tokenize:  # Pad them to the length of the training sequences.
            padding = max(0, self.shape[0] - array.shape[1])
            array = np.pad(array, ((0, 0), (0, padding)), constant_values=values.PAD)
        return array

    def _read(self, path: str) -> Any:
        """Read prediction inputs from a path, as a table, named arrays or a list of image paths."""
        if not os.path.exists(path):
            raise BadDataError(
                f"{path[:200]}: no such file or folder; check the path of the data to predict on"
            )
        extension = delimited.file_extension(path)
        if os.path.isdir(path) or extension in IMAGE_EXTENSIONS:
            return [
                file.path
                for file in list_files(path)
                if file.path.lower().endswith(IMAGE_EXTENSIONS)
            ]
        if extension == ".npz":
            return readers.load_npz(path)
        if extension in table_files.DELIMITED:
            table, notes, _ = delimited.read_cells(path, features=self.inputs or TEXT_COLUMNS)
        else:
            table, notes = table_files.read_table(path)
        for note in notes:
            log.warning("%s: %s", path, note)
        return table

    def _as_table(self, samples: Any) -> pa.Table | None:
        """Convert tabular prediction inputs to an Arrow table; return None for other inputs.

        Unnamed columns get the column names of the training data.
        """
        import pandas as pd

        if hub.is_dataset(samples) and not hub.is_transformed(samples):
            return hub.to_arrow(samples)
        # A model that was trained on a table also accepts a dict of columns, a list with one dict
        # per row, or rows of raw values in the order of the training columns.
        if self.inputs and isinstance(samples, Mapping):
            samples = pd.DataFrame({name: np.atleast_1d(cells) for name, cells in samples.items()})
        elif self.inputs and isinstance(samples, list) and isinstance(_first(samples), Mapping):
            samples = pd.DataFrame(samples)
        elif self.encoders and isinstance(samples, np.ndarray | list):
            rows = np.asarray(samples, object) if isinstance(samples, list) else samples
            if rows.shape[1:] == (len(self.inputs),) and not self._is_encoded(samples):
                return objects.to_arrow(pd.DataFrame(rows, columns=self.inputs))
        table = objects.to_arrow(samples)  # None unless the samples are a table
        # `numbered` is the number of columns of a training file without a header, and otherwise 0.
        if table is not None and self.file_format.numbered:
            return self._name_columns_by_position(table)
        return table

    def _name_columns_by_position(self, table: pa.Table) -> pa.Table:
        """Give a table the column names "1", "2", … of a training file that had no header.

        The table may have only the input columns of that file, or all of its columns.
        """
        table = columns.select_features(table).columns  # This drops a pandas index.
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

    def _is_encoded(self, samples: Any) -> bool:
        """Return whether prediction inputs are already encoded as the model's features.

        They must be numeric, free of NaN, and shaped like the encoded training samples.
        """
        array = np.asarray(samples)
        numeric = array.dtype.kind in "buif" and not np.isnan(array).any()
        return numeric and array.shape[1:] == self.shape

    def _from_table(self, table: pa.Table, texts: bool) -> Any:
        """Convert a table of prediction inputs to model inputs, ignoring unneeded columns."""
        if not len(table):
            raise BadDataError("the table has no rows; pass at least one row to predict on")
        if parts := self.settings.get("parts"):  # sentence pairs or conversations
            import pyarrow as pa

            rows = pa.table({name: _column(table, name) for name in parts})
            return list(map(conversations.as_pair, conversations.encode_examples(rows)))
        if texts:
            name = self.settings.get("text")
            if not name:
                name = columns.find_column(table.column_names, TEXT_COLUMNS) or "text"
            return [text or "" for text in _column(table, name).to_pylist()]
        if name := self.settings.get("sample"):  # One column holds whole samples.
            items, _ = columns.read_samples(_column(table, name), name)
            if isinstance(items, EncodedImages):
                return [items.get(number) for number in range(len(items))]
            return list(items)

        given = {name_key(name) for name in table.column_names}
        has_training_columns = any(name_key(encoder.name) in given for encoder in self.encoders)
        if has_training_columns:
            mark = self._decimal_mark(table)
            features = [
                _encode(encoder, _column(table, encoder.name), mark) for encoder in self.encoders
            ]
            return np.concatenate(features, axis=1)

        # Columns with other names are taken as the features themselves.
        try:
            feature_table = columns.select_features(table).columns  # This drops a pandas index.
            inputs = feature_table.columns
            return np.stack([column.cast("float64", safe=False).to_numpy() for column in inputs], 1)
        except (ValueError, NotImplementedError):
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
        separator = parsing.FileFormat.of(table).separator
        if separator in ("", self.file_format.separator):
            return self.file_format.decimal
        numeric = {
            encoder.name: _column(table, encoder.name)
            for encoder in self.encoders
            if encoder.categories is None
        }
        mark, _ = parsing.detect_decimal_mark(numeric, semicolons=separator == ";")
        return mark

    def _decode(self, images: Sequence[Any]) -> np.ndarray:
        """Decode images with the size and the bit depth of the training images."""
        if self.dtype != np.uint8:
            raise BadDataError(
                f"the samples are images or strings, but this model was trained on {self.dtype} "
                f"arrays of shape {self.shape}; convert the samples to such arrays with the same "
                "transform as for training"
            )
        # Standardized images have a range per channel, and were made from 8-bit pixels.
        was_standardized = np.ndim(self.pixel_range[1]) > 0
        white = 255 if was_standardized else int(self.pixel_range[1])
        # `shift` is the number of low bits that 16-bit images lose.
        shift = self.settings.get("shift", decoding.bits_to_drop(white) if white > 255 else 8)
        size = (self.shape[1], self.shape[0])
        shrink = self.settings.get("shrink", False)
        decoded = []
        for index, image in enumerate(images):
            try:
                source = decoding.lossless_source(image)
                decoded.append(decoding.decode_image(source, size, shift, shrink))
            except (OSError, ValueError, SyntaxError) as error:
                raise BadDataError(
                    f"image {index} cannot be read ({error}); pass a valid image, such as a PNG or "
                    "JPEG file"
                ) from None
        array = np.stack(decoded)
        # Dark training arrays were stretched to the full range, so dark images must be too.
        if 1 < white < values.DARK and array.max() < values.DARK:
            return self._from_array(array)
        return array

    def _from_array(self, array: np.ndarray) -> np.ndarray:
        """Convert an array to the training data's dtype, layout, pixel range and image size."""
        if not array.size:
            raise BadDataError("no samples were given; pass at least one sample to predict on")
        expects_images = self.dtype == np.uint8
        is_single_sample = array.ndim == len(self.shape)
        if expects_images and is_single_sample:
            # Three axes are one image (H, W, C) or (3, H, W), or else greyscale images (N, H, W).
            is_single_sample = array.shape[2] in values.CHANNELS or array.shape[0] == 3
        if is_single_sample or array.ndim < 2:
            raise BadDataError(
                f"the input of shape {array.shape} looks like a single sample; add a batch "
                "dimension with sample[None]"
            )
        if self.dtype.kind == "f" and len(self.shape) == 1 and array[0].size != self.shape[0]:
            raise BadDataError(
                f"the samples have shape {array.shape[1:]}, but this model was trained on "
                f"{self.shape[0]} features; pass them in the same form as the training data"
            )
        if expects_images and array.dtype == np.uint16 and "shift" in self.settings:
            array = np.minimum(array >> self.settings["shift"], 255).astype(np.uint8)
        # If training received floats, such as standardized images with a pixel range per channel,
        # then float images are resized before their conversion.
        trained_on_floats = not expects_images or np.ndim(self.pixel_range[0])
        if self.resizes and trained_on_floats and array.dtype.kind == "f":
            array = values.resize_to_square(array.astype(np.float32), self.shape[1])
        array = values.match_training_format(array, self.dtype, self.shape, self.pixel_range)
        if expects_images and self.resizes:
            return values.fit_images(array, *self.shape[:2])
        return array


def _input_arrays(source: Any, names: Sequence[Any]) -> InputArrays:
    """Return the named inputs from arrays, or from a dataset or loader with or without labels."""
    from torch.utils.data import Dataset

    is_loader = torch_loaders.is_loader(source)
    has_items = is_loader or isinstance(source, Dataset) or torch_datasets.is_dataset(source)
    if not has_items:
        return InputArrays(source, objects.to_array)
    streamed = is_loader or torch_loaders.is_stream(source)
    items = source if streamed else (source[index] for index in range(len(source)))
    samples: list[Any] = []  # one dict of inputs per sample
    # `finite` raises an error if the items seem to be endless.
    for item in torch_loaders.finite(items, type(source).__name__):
        # The inputs are the item's own entries, as in (a, b, label), or are nested in it, as in
        # ((a, b), label) or {"x": (a, b), "label": …}. A tuple's inputs are named by position.
        inputs = item if isinstance(item, Mapping) else dict(enumerate(item))
        nested = torch_loaders.sample_of(item) if isinstance(item, Mapping) else item[0]
        # A loader collates tuples into lists.
        if isinstance(nested, Mapping | tuple) or (is_loader and isinstance(nested, list)):
            inputs = nested if isinstance(nested, Mapping) else dict(enumerate(nested))
        inputs = {name: inputs[name] for name in names if name in inputs}
        batched = is_loader and source.batch_sampler is not None
        rows = zip(*inputs.values(), strict=True) if batched else [inputs.values()]
        samples += [dict(zip(inputs, row, strict=True)) for row in rows]
    return InputArrays.of_samples(samples or [{}], objects.to_array)


def _first(samples: Any) -> Any:
    return next(iter(samples), None)


def _is_numeric_array(samples: Any) -> bool:
    return hasattr(samples, "detach") or (
        isinstance(samples, np.ndarray) and samples.dtype.kind in "buif"
    )


def _is_image_list(samples: Any) -> bool:
    """Return whether the samples are PIL images, image paths or the bytes of image files."""
    if _is_numeric_array(samples) or not hasattr(samples, "__len__"):
        return False
    first = _first(samples)
    return isinstance(first, str | os.PathLike) or torch_datasets.is_image(first)


def _without_labels(source: Any) -> Any:
    """Extract the input samples from a dataset, `DataLoader` or dictionary, dropping labels.

    Any other object, such as an array, is returned unchanged.
    """
    if isinstance(source, Mapping):
        if (samples := torch_loaders.sample_of(source)) is None:
            raise BadDataError(
                "no array of samples was found in the dictionary or .npz file to predict on; "
                f"store the samples under one of the keys {', '.join(SAMPLES)}"
            )
        return samples
    if torch_loaders.is_loader(source) or torch_loaders.is_stream(source):
        items = list(map(_input_of, torch_loaders.finite(source, type(source).__name__)))
        batched = getattr(source, "batch_sampler", None) is not None
        return [sample for batch in items for sample in batch] if batched else items
    is_torch = any(kind.__name__ == "Dataset" for kind in type(source).__mro__)
    if is_torch or torch_datasets.is_dataset(source):
        return [_input_of(source[index]) for index in range(len(source))]
    return source


def _input_of(item: Any) -> Any:
    """Return the model input of a dataset item or batch, such as x from (x, label)."""
    if isinstance(item, Mapping):
        return _without_labels(item)
    if isinstance(item, tuple) or (isinstance(item, list) and not np.isscalar(item[0])):
        return item[0]
    return item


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
    import pyarrow as pa

    name = encoder.name
    expects_dates = encoder.origin is not None  # Only the encoder of a date column has an origin.
    if encoder.categories is not None:
        column = parsing.to_strings(column)
        if unseen := sorted(set(column.unique().to_pylist()) - {*encoder.categories, "", None}):
            log.warning(
                "column %s: unseen categories are encoded as zeros: %s", name, join_first(unseen)
            )
        return encoder.encode(column)
    if pa.types.is_dictionary(column.type):
        column = column.cast(column.type.value_type)
    strings = (pa.string(), pa.large_string())
    if column.type in strings:
        text = parsing.to_strings(column)
        dates = parsing.parse_dates(text, encoder.date_format) if expects_dates else None
        column = parsing.parse_column(name, text, decimal_mark) if dates is None else dates
    is_unparsed = column.type in strings or pa.types.is_nested(column.type)
    has_wrong_type = is_unparsed or pa.types.is_temporal(column.type) != expects_dates
    if has_wrong_type and len(column.drop_null()):
        first_values = [str(value)[:40] for value in column.drop_null()[:3].to_pylist()]
        expected = "dates" if expects_dates else "numbers"
        raise BadDataError(
            f"column {name} must contain {expected}, as it did in training, "
            f"but it has {join_first(first_values)}; correct that column in the data to predict on"
        )
    return encoder.encode(column)
