"""Apply a training set's preprocessing to new samples, so that a loaded model accepts raw data.

`Preprocessor.__call__` works in two stages. `_extract_samples` takes the samples out of their
container: it reads a file, encodes a table's columns, or drops a dataset's labels.
`_convert_samples` then tokenizes texts, decodes images, or converts arrays to the format of the
training data.
"""

from __future__ import annotations

import json
import logging
import os
from collections.abc import Callable, Iterable, Mapping, Sequence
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

_NUMERIC_KINDS = "buif"
"""NumPy's `dtype.kind` codes for booleans, unsigned integers, signed integers and floats."""
_Tokenizer = Callable[[Sequence[str]], np.ndarray]
"""A function that converts texts to token IDs."""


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
        # "kinds" lists the dtype and the shape of one training sample, for each source dataset. The
        # dtype is uint8 for images (H, W, 3), float32 for features, and int64 for token IDs.
        dtype, shape = description["kinds"][0]
        self.dtype = np.dtype(dtype)
        self.shape = tuple(shape)
        # Training has converted the user's images to uint8. The pixel range is the pair of values
        # that black and white had before that, such as (0, 1) for floats or (0, 4095) for 12 bits.
        self.pixel_range = tuple(description.get("black_white", (0.0, 1.0)))
        self.settings = json.loads(description.get("preprocessing") or "{}")
        # A model with several inputs has a layout, which packs them into one row per sample. For
        # other models, the layout is None.
        self.layout = InputLayout.read(description.get("preprocessing", ""))
        # New images are resized if training has resized its own. That happens if the user has set
        # `data.image_size`, or if the images came from files or PIL and so had to be decoded.
        has_image_size = bool(description.get("side"))  # "side" is the value of that setting.
        self.resizes = has_image_size or self._was_decoded
        # The remaining attributes describe a training table. The two lists are empty without one.
        self.inputs: list[str] = self.settings.get("inputs", [])
        self.encoders = [ColumnEncoder(**fields) for fields in self.settings.get("columns", ())]
        self.file_format = parsing.FileFormat(**self.settings.get("file", {}))

    @property
    def _was_decoded(self) -> bool:
        """Whether training has decoded its images from files or PIL images, and not from arrays."""
        # Only decoding saves "shift", the number of low bits that it drops from 16-bit pixels.
        return "shift" in self.settings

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
        if self.layout:
            # Each entry of the layout is the (name, dtype, shape) of one of the model's inputs.
            names = [name for name, _, _ in self.layout.entries]
            return self.layout.pack(_input_arrays(samples, names).arrays)
        samples = self._extract_samples(samples, tokenize)
        return self._convert_samples(samples, tokenize)

    def _extract_samples(self, source: Any, tokenize: _Tokenizer | None) -> Any:
        """Return the texts, images or numbers in `source`, without a container or labels."""
        # If each training sample was a tuple of arrays that were stacked, so are the new ones.
        if self.settings.get("stacked") and isinstance(source, tuple):
            source = np.stack([objects.to_array(part) for part in source], axis=1)
        # For a language model, a string is a text and not a path.
        is_path = isinstance(source, os.PathLike) or (isinstance(source, str) and not tokenize)
        if is_path:
            source = self._read(os.path.expanduser(source))

        table = self._as_table(source)
        if table is not None:
            return self._from_table(table, texts=tokenize is not None)
        # Sentence pairs are a list of tuples whose second items are not labels.
        are_sentence_pairs = "parts" in self.settings and isinstance(source, list)
        if are_sentence_pairs:
            return source
        return _without_labels(source)

    def _convert_samples(self, samples: Any, tokenize: _Tokenizer | None) -> np.ndarray:
        """Convert texts, images or numbers to an array (N, …) in the format of the training set."""
        if tokenize and not _is_numeric_array(samples):
            return tokenize(samples if isinstance(samples, str) else list(samples))
        if torch_datasets.is_image(samples):  # a single PIL image, or the bytes of one file
            return self._decode([samples])
        if _is_image_list(samples):
            return self._decode(samples)
        array = self._from_array(objects.to_array(samples))

        takes_token_ids = self.dtype.kind == "i" and not tokenize
        if takes_token_ids and isinstance(samples, list) and array.ndim == 2:
            return self._pad_to_training_length(array)
        return array

    def _pad_to_training_length(self, token_ids: np.ndarray) -> np.ndarray:
        """Pad token IDs (N, length) on the right to the length of the training sequences.

        For the lists [[5, 8], [7]], `to_array` has already produced [[5, 8], [7, 0]]. If the
        training sequences have the length 3, the result is [[5, 8, 0], [7, 0, 0]].
        """
        padding = max(0, self.shape[0] - token_ids.shape[1])
        return np.pad(token_ids, ((0, 0), (0, padding)), constant_values=values.PAD)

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
        # Delimited files are text tables, such as CSV. Both readers also return notes for the user.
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

        # A Hugging Face dataset is a table, unless a transform changes its rows as they are read.
        if hub.is_dataset(samples) and not hub.is_transformed(samples):
            return hub.to_arrow(samples)
        # A model that was trained on a table, and so has `inputs`, accepts three more forms.
        if self.inputs and isinstance(samples, Mapping):
            # The samples are columns, as in {"age": [31, 45]}, or one row, as in {"age": 31}.
            by_column = {name: np.atleast_1d(cells) for name, cells in samples.items()}
            return self._table_of_frame(pd.DataFrame(by_column))
        if self.inputs and isinstance(samples, list) and isinstance(_first(samples), Mapping):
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
        numeric = array.dtype.kind in _NUMERIC_KINDS and not np.isnan(array).any()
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
        table = _without_pandas_index(table)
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

    def _from_table(self, table: pa.Table, texts: bool) -> Any:
        """Convert a table of prediction inputs to model inputs, ignoring unneeded columns."""
        if not len(table):
            raise BadDataError("the table has no rows; pass at least one row to predict on")
        # "parts" names the columns from which training has read sentence pairs or conversations.
        if parts := self.settings.get("parts"):
            return _sentence_pairs(table, parts)
        if texts:  # The model is a language model.
            return self._texts(table)
        # "sample" names the column that has held a whole sample, such as an image, in each cell.
        if name := self.settings.get("sample"):
            return _whole_samples(table, name)

        # `name_key` normalizes a name, so that "Blood Type" matches "blood_type".
        given = {name_key(name) for name in table.column_names}
        has_training_columns = any(name_key(encoder.name) in given for encoder in self.encoders)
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
            inputs = _without_pandas_index(table).columns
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
        separator = parsing.FileFormat.of(table).separator  # "" unless read from a text file
        if separator in ("", self.file_format.separator):
            return self.file_format.decimal
        numeric = {  # Only the encoder of a categorical column has `categories`.
            encoder.name: _column(table, encoder.name)
            for encoder in self.encoders
            if encoder.categories is None
        }
        mark, _ = parsing.detect_decimal_mark(numeric, semicolons=separator == ";")
        return mark

    # The remaining methods convert images and other arrays. New images must get the same brightness
    # and size as the training images did. `_decode` handles files and PIL images, and `_from_array`
    # handles arrays.

    @property
    def _was_standardized(self) -> bool:
        """Whether the user's training images were floats that had been standardized per channel.

        Training has converted such images back to uint8. Their `pixel_range` has a value for each
        channel, as in ([-2.1, -2.0, -1.8], [2.2, 2.4, 2.6]), instead of two plain numbers.
        """
        black = self.pixel_range[0]
        return np.ndim(black) > 0

    def _training_white(self) -> int:
        """Return the value of a white pixel in the user's training images, such as 255 or 4095."""
        if self._was_standardized:  # Standardized images were made from 8-bit pixels.
            return 255
        return int(self.pixel_range[1])

    def _dropped_bits(self, white: int) -> int:
        """Return the number of low bits that are dropped to reduce a new 16-bit image to 8 bits."""
        if self._was_decoded:  # Training has saved the number that it used.
            saved_bits: int = self.settings["shift"]
            return saved_bits
        if white > 255:  # For example, training arrays with 12 bits (white is 4095) give 4.
            return decoding.bits_to_drop(white)
        return 8  # Training saw only 8-bit images, so the new image is assumed to use all 16 bits.

    def _decode(self, images: Sequence[Any]) -> np.ndarray:
        """Decode images with the size and the bit depth of the training images."""
        if self.dtype != np.uint8:
            raise BadDataError(
                f"the samples are images or strings, but this model was trained on {self.dtype} "
                f"arrays of shape {self.shape}; convert the samples to such arrays with the same "
                "transform as for training"
            )
        white = self._training_white()
        dropped_bits = self._dropped_bits(white)
        size = (self.shape[1], self.shape[0])  # (width, height)
        shrink = self.settings.get("shrink", False)  # whether to decode JPEGs at reduced resolution
        decoded = []
        for index, image in enumerate(images):
            try:
                source = decoding.lossless_source(image)  # This preserves 16-bit colour.
                decoded.append(decoding.decode_image(source, size, dropped_bits, shrink))
            except (OSError, ValueError, SyntaxError) as error:
                raise BadDataError(
                    f"image {index} cannot be read ({error}); pass a valid image, such as a PNG or "
                    "JPEG file"
                ) from None
        array = np.stack(decoded)
        if _needs_brightening(array, white):
            return self._from_array(array)  # This maps the training images' white to 255.
        return array

    def _from_array(self, array: np.ndarray) -> np.ndarray:
        """Convert an array to the training data's dtype, layout, pixel range and image size.

        If training has resized its images, new ones are resized too. `_resizes_as_floats` selects
        those for which this precedes the conversion; the others are resized as uint8 afterwards.
        """
        self._check_batch(array)
        stores_uint8_images = self.dtype == np.uint8
        if stores_uint8_images and self._was_decoded and array.dtype == np.uint16:
            # These 16-bit pixels lose the same low bits as those of the training images did.
            array = np.minimum(array >> self.settings["shift"], 255).astype(np.uint8)

        if self._resizes_as_floats(array):
            array = values.resize_to_square(array.astype(np.float32), self.shape[1])

        # This converts the dtype. For uint8 images, it also moves the channels to the last axis,
        # and maps the pixel range to 0 to 255.
        array = values.match_training_format(array, self.dtype, self.shape, self.pixel_range)

        if stores_uint8_images and self.resizes:
            # `fit_images` crops and resizes the images, unless they already have the right size.
            return values.fit_images(array, *self.shape[:2])
        return array

    def _resizes_as_floats(self, array: np.ndarray) -> bool:
        """Return whether new images are resized as floats, before their conversion.

        They are if the training images were kept as floats, or were standardized floats.
        """
        trained_on_floats = self.dtype != np.uint8 or self._was_standardized
        return self.resizes and trained_on_floats and array.dtype.kind == "f"

    def _check_batch(self, array: np.ndarray) -> None:
        """Reject an array that is empty, has no batch axis, or has the wrong feature count."""
        if not array.size:
            raise BadDataError("no samples were given; pass at least one sample to predict on")
        is_single_sample = array.ndim == len(self.shape)
        if self.dtype == np.uint8 and is_single_sample:
            # For images, three axes are ambiguous. (H, W, channels) and (3, H, W) are taken as one
            # image, and any other shape as a batch of greyscale images (N, H, W).
            is_single_sample = array.shape[2] in values.CHANNELS or array.shape[0] == 3
        if is_single_sample or array.ndim < 2:
            raise BadDataError(
                f"the input of shape {array.shape} looks like a single sample; add a batch "
                "dimension with sample[None]"
            )
        expects_feature_vectors = self.dtype.kind == "f" and len(self.shape) == 1
        if expects_feature_vectors and array[0].size != self.shape[0]:
            raise BadDataError(
                f"the samples have shape {array.shape[1:]}, but this model was trained on "
                f"{self.shape[0]} features; pass them in the same form as the training data"
            )


def _needs_brightening(images: np.ndarray, training_white: int) -> bool:
    """Return whether decoded images are as dark as training images that were brightened.

    Training stretches arrays whose maximum is below `values.DARK` (64) to the range 0 to 255. With
    pixels from 0 to 16, for example, the value 16 becomes 255. Decoding never does this, so image
    files with equally dark pixels need the same stretch afterwards.
    """
    was_brightened = 1 < training_white < values.DARK  # A white of 1 is the usual one for floats.
    return was_brightened and bool(images.max() < values.DARK)


def _without_pandas_index(table: pa.Table) -> pa.Table:
    """Return a table without the columns that hold the index of a pandas DataFrame."""
    # `select_features` returns a wrapper, whose attribute `columns` is the resulting Arrow table.
    return columns.select_features(table).columns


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


def _input_arrays(source: Any, names: Sequence[Any]) -> InputArrays:
    """Return one array (N, …) for each of the `names` of a model's several inputs.

    `source` is a tuple or dict of such arrays, or a dataset or loader with or without labels. The
    inputs of a tuple are named by their positions 0, 1, ….
    """
    from torch.utils.data import Dataset

    is_loader = torch_loaders.is_loader(source)
    has_items = is_loader or isinstance(source, Dataset) or torch_datasets.is_dataset(source)
    if not has_items:
        return InputArrays(source, objects.to_array)
    # A loader or an `IterableDataset` (a "stream") is iterated over, and any other dataset indexed.
    streamed = is_loader or torch_loaders.is_stream(source)
    items = source if streamed else (source[index] for index in range(len(source)))
    samples: list[Any] = []  # one dict of inputs per sample
    # `finite` raises an error if the items seem to be endless.
    for item in torch_loaders.finite(items, type(source).__name__):
        # First find the collection that holds the inputs. An item may hold the inputs a and b
        # directly, as in (a, b, label) or {"a": …, "b": …, "label": …}.
        by_name: Mapping[Any, Any]
        if isinstance(item, Mapping):
            by_name = item
            nested = torch_loaders.sample_of(item)  # the value of a key such as "x", or None
        else:
            by_name = dict(enumerate(item))
            nested = item[0]
        # The inputs may instead be nested one level deeper, as in {"x": {"a": …, "b": …}, …} or
        # ((a, b), label). A loader turns the inner tuple (a, b) into a list.
        if isinstance(nested, Mapping):
            by_name = nested
        elif isinstance(nested, tuple) or (is_loader and isinstance(nested, list)):
            by_name = dict(enumerate(nested))

        # Keeping only the model's inputs drops the label.
        inputs = {name: by_name[name] for name in names if name in by_name}

        is_batch = is_loader and source.batch_sampler is not None
        if is_batch:
            # The batch {0: [a1, a2], 1: [b1, b2]} has the samples {0: a1, 1: b1}, {0: a2, 1: b2}.
            rows = zip(*inputs.values(), strict=True)
            samples += [dict(zip(inputs, row, strict=True)) for row in rows]
        else:
            samples.append(inputs)
    # `of_samples` takes the names from the first sample, so an empty source gets an empty dict.
    return InputArrays.of_samples(samples or [{}], objects.to_array)


def _first(samples: Any) -> Any:
    return next(iter(samples), None)


def _is_numeric_array(samples: Any) -> bool:
    """Return whether the samples are a PyTorch tensor or a NumPy array of numbers."""
    return hasattr(samples, "detach") or (
        isinstance(samples, np.ndarray) and samples.dtype.kind in _NUMERIC_KINDS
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
    # Comparing class names recognizes a PyTorch dataset without importing PyTorch.
    is_torch = any(kind.__name__ == "Dataset" for kind in type(source).__mro__)
    if is_torch or torch_datasets.is_dataset(source):
        return [_input_of(source[index]) for index in range(len(source))]
    return source


def _input_of(item: Any) -> Any:
    """Return the model input of a dataset item or batch, such as x from (x, label)."""
    if isinstance(item, Mapping):
        return _without_labels(item)
    # A list that starts with a scalar is a row of features, and not a list [x, label].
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
    if pa.types.is_dictionary(column.type):  # Arrow's dictionary encoding is undone first.
        column = column.cast(column.type.value_type)
    strings = (pa.string(), pa.large_string())
    if column.type in strings:
        text = parsing.to_strings(column)
        dates = parsing.parse_dates(text, encoder.date_format) if expects_dates else None
        column = parsing.parse_column(name, text, decimal_mark) if dates is None else dates

    # A column that still has strings could not be parsed. One with only nulls may have any type.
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
