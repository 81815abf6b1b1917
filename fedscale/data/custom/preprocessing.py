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
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from fedscale.data import utf8
from fedscale.data.custom import offsets, readers, values
from fedscale.data.custom.folders.listing import IMAGE_EXTENSIONS, list_files
from fedscale.data.custom.images import decoding, float_images
from fedscale.data.custom.images.image_files import TooManyPixelsError
from fedscale.data.custom.packing import InputLayout
from fedscale.data.custom.python import objects, torch_datasets
from fedscale.data.custom.python.prediction_datasets import input_arrays, without_labels
from fedscale.data.custom.table import (
    TEXT_COLUMNS,
    BadDataError,
    name_key,
)
from fedscale.data.custom.tables import delimited, parsing, table_files
from fedscale.data.custom.tables.frame import ColumnEncoder
from fedscale.data.custom.tables.prediction_tables import TableReader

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
    - `targets`: the label columns, if there are several.
    - `parts`: the columns of a sentence pair or a conversation.
    - `layout`, `stacked`: how a sample's several inputs were packed, or that they were stacked.
    - `offsets`: what was subtracted from an array's features.
    - `shift`, `shrink`: the arguments with which image files were decoded.
    - `unrounded_images`: that the samples were float images with finer levels than 8 bits.

    Standardization is a separate step; see `data.scaling`.
    """

    def __init__(self, description: Mapping[str, Any]) -> None:
        """Restore the training data's dtype, shape and column encodings from saved metadata.

        A stored model's metadata may lack the key `preprocessing`.
        """
        # There is one (dtype, shape) of a training sample per source dataset. The dtype is uint8
        # for images (H, W, 3), float32 for features, and int64 for token IDs.
        sample_formats = description["kinds"]
        dtype, shape = sample_formats[0]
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
            input_names = [name for name, _, _ in self.layout.entries]
            return self.layout.pack(input_arrays(samples, input_names).arrays)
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
            source = self._read_path(os.path.expanduser(source))

        reader = TableReader(
            self.inputs, self.encoders, self.file_format, self.settings, self.shape
        )
        table = reader.as_table(source)
        if table is not None:
            extracted = reader.extract_samples(table, texts=tokenize is not None)
            keys = set(map(name_key, table.column_names))
            is_encoded = any(name_key(encoder.name) in keys for encoder in self.encoders)
            return extracted if is_encoded else self._shifted(extracted)
        # Sentence pairs are a list of tuples whose second items are not labels.
        are_sentence_pairs = "parts" in self.settings and isinstance(source, list)
        if are_sentence_pairs:
            return source
        return self._shifted(without_labels(source))

    def _shifted(self, samples: Any) -> Any:
        """Subtract the offsets of the training features, which column encoders do themselves."""
        offset = offsets.stored(self.settings)
        if not offset.any():
            return samples
        array = objects.to_array(samples)
        self._check_batch(array)
        return array - offset

    def _convert_samples(self, samples: Any, tokenize: _Tokenizer | None) -> np.ndarray:
        """Convert texts, images or numbers to an array (N, …) in the format of the training set."""
        if tokenize and not _is_numeric_array(samples):
            return tokenize(samples if isinstance(samples, str) else list(samples))
        if torch_datasets.is_image(samples):  # a single PIL image, or the bytes of one file
            return self._decode_images([samples])
        if _is_image_list(samples):
            return self._decode_images(samples)
        array = self._match_training_arrays(objects.to_array(samples))

        takes_token_ids = self.dtype.kind == "i" and not tokenize
        if takes_token_ids and isinstance(samples, list) and array.ndim == 2:
            # `to_array` has padded the lists only to the longest of them.
            return values.pad_to_length(array, self.shape[0])
        return array

    def _read_path(self, path: str) -> Any:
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
        try:
            if extension in table_files.DELIMITED:
                table, notes, _ = delimited.read_cells(path, features=self.inputs or TEXT_COLUMNS)
            else:
                table, notes = table_files.read_table(path)
        except utf8.NotUtf8Error as error:
            raise BadDataError(str(error)) from None
        for note in notes:
            log.warning("%s: %s", path, note)
        return table

    # The remaining methods give new images the same brightness and size as the training images.
    # Files and PIL images go to `_decode_images`, and all arrays to `_match_training_arrays`.

    @property
    def _was_standardized(self) -> bool:
        """Whether the user's training images were floats that had been standardized per channel.

        Training has converted such images back to uint8. Their `pixel_range` has a value for each
        channel, as in ([-2.1, -2.0, -1.8], [2.2, 2.4, 2.6]), instead of two plain numbers.
        """
        black = self.pixel_range[0]
        return np.ndim(black) > 0

    @property
    def _takes_unrounded_images(self) -> bool:
        """Whether the model takes float images (channels, H, W) in the range `pixel_range`."""
        return self.dtype != np.uint8 and float_images.UNROUNDED in self.settings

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

    def _decode_images(self, images: Sequence[Any]) -> np.ndarray:
        """Decode images with the size and the bit depth of the training images."""
        if self.dtype != np.uint8 and not self._takes_unrounded_images:
            raise BadDataError(
                f"the samples are images or strings, but this model was trained on {self.dtype} "
                f"arrays of shape {self.shape}; convert the samples to such arrays with the same "
                "transform as for training"
            )
        white = self._training_white()
        dropped_bits = self._dropped_bits(white)
        height, width = self.shape[1:] if self._takes_unrounded_images else self.shape[:2]
        shrink = self.settings.get("shrink", False)  # whether to decode JPEGs at reduced resolution
        decoded = []
        for index, image in enumerate(images):
            try:
                source = decoding.lossless_source(image)  # This preserves 16-bit colour.
                decoded.append(decoding.decode_image(source, (width, height), dropped_bits, shrink))
            except TooManyPixelsError:
                is_path = isinstance(image, str | os.PathLike)
                raise TooManyPixelsError(str(image) if is_path else f"image {index}") from None
            except (OSError, ValueError, SyntaxError) as error:
                raise BadDataError(
                    f"image {index} cannot be read ({error}); pass a valid image, such as a PNG or "
                    "JPEG file"
                ) from None
        array = np.stack(decoded)
        if self._takes_unrounded_images or _needs_brightening(array, white):
            # This maps the training images' white to 255.
            return self._match_training_arrays(array)
        return array

    def _match_training_arrays(self, array: np.ndarray) -> np.ndarray:
        """Convert an array to the training data's dtype, layout, pixel range and image size.

        If training has resized its images, new ones are resized too. `_resizes_as_floats` selects
        those for which this precedes the conversion; the others are resized as uint8 afterwards.
        """
        self._check_batch(array)
        if self._takes_unrounded_images:
            array = values.match_unrounded_images(array, self.shape[0], self.pixel_range)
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
        if self._takes_unrounded_images and is_single_sample:
            is_single_sample = array.shape[2] in values.CHANNELS or array.shape == self.shape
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


def _is_numeric_array(samples: Any) -> bool:
    """Return whether the samples are a PyTorch tensor or a NumPy array of numbers."""
    return hasattr(samples, "detach") or (
        isinstance(samples, np.ndarray) and samples.dtype.kind in _NUMERIC_KINDS
    )


def _is_image_list(samples: Any) -> bool:
    """Return whether the samples are PIL images, image paths or the bytes of image files."""
    if _is_numeric_array(samples) or not hasattr(samples, "__len__"):
        return False
    first = next(iter(samples), None)
    return isinstance(first, str | os.PathLike) or torch_datasets.is_image(first)


def _needs_brightening(images: np.ndarray, training_white: int) -> bool:
    """Return whether decoded images are as dark as training images that were brightened.

    Training stretches arrays whose maximum is below `values.DARK` (64) to the range 0 to 255. With
    pixels from 0 to 16, for example, the value 16 becomes 255. Decoding never does this, so image
    files with equally dark pixels need the same stretch afterwards.
    """
    was_brightened = 1 < training_white < values.DARK  # A white of 1 is the usual one for floats.
    return was_brightened and bool(images.max() < values.DARK)
