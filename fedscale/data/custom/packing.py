"""Store the several inputs of a sample as one row, so that a batch is always a single tensor.

A row is a vector of int64 words. It holds the raw bytes of each input in turn, and each input is
padded to a whole number of words. The row's layout is saved with the dataset, so the inputs can be
restored without loss just before they enter the model.

For example, an input of three float32 values (12 bytes, padded to 16) and one of two int64 values
take four words.
"""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.core.lazy import torch
from fedscale.data.custom.table import BadDataError
from fedscale.data.custom.values import pad_to_length

if TYPE_CHECKING:
    from torch import Tensor

_WORD_BYTES = 8  # the size of an int64


@dataclass(frozen=True)
class InputLayout:
    """The name, dtype and sample shape of each input. The inputs of a tuple are named 0, 1, …"""

    entries: tuple[tuple[str | int, str, tuple[int, ...]], ...]

    @staticmethod
    def read(preprocessing: str) -> InputLayout | None:
        """Return the layout in a dataset's preprocessing JSON, or None for a single input."""
        saved = json.loads(preprocessing or "{}").get("layout")
        if not saved:
            return None
        return InputLayout(tuple((name, dtype, tuple(shape)) for name, dtype, shape in saved))

    def __str__(self) -> str:
        """Describe the inputs for a message."""
        return ", ".join(f"{name}: {dtype} {shape}" for name, dtype, shape in self.entries)

    def pack(self, arrays: Mapping[Any, np.ndarray]) -> np.ndarray:
        """Return the rows (N, words) for one array (N, …) per input.

        Sequences of integers that are shorter than in the layout are padded with zeros.

        Raises:
            BadDataError: the arrays do not match the layout, or a value is not finite.
        """
        packed_inputs = []
        for name, dtype, shape in self.entries:
            array = _padded_to_shape(arrays.get(name, np.empty(0)), shape)
            fits = array.shape[1:] == shape and np.can_cast(array.dtype, dtype, "same_kind")
            if not (fits and array.size):  # An input that was not passed has the size 0.
                found = f"{array.dtype} {array.shape[1:]}" if array.size else "missing"
                raise BadDataError(f"input {name} is {found}; pass these inputs: {self}")
            packed_inputs.append(_as_words(_finite_rows(name, array, dtype)))
        sample_counts = sorted({len(packed) for packed in packed_inputs})
        if len(sample_counts) > 1:
            raise BadDataError(f"the inputs have {sample_counts} samples; give all the same number")
        return np.concatenate(packed_inputs, axis=1)

    def unpack(self, rows: Tensor) -> tuple[Tensor, ...] | dict[str, Tensor]:
        """Return new tensors with the inputs of the batch `rows`, as a tuple or a dictionary."""
        if rows.dtype != torch.int64:
            raise ValueError(
                "a batch of samples with several inputs was modified as one tensor; transform the "
                "inputs in the model's forward() or in an fs.Algorithm"
            )
        inputs: dict[Any, Tensor] = {}
        start = 0
        for name, dtype, shape in self.entries:
            num_values = math.prod(shape)
            num_words = math.ceil(num_values * np.dtype(dtype).itemsize / _WORD_BYTES)
            # Copy this input's words, reinterpret them as its dtype, and cut off the padding.
            raw = rows[:, start : start + num_words].clone(memory_format=torch.contiguous_format)
            values = raw.view(getattr(torch, dtype))[:, :num_values]
            inputs[name] = values.reshape(len(rows), *shape).contiguous()
            start += num_words
        is_tuple = list(inputs) == list(range(len(inputs)))  # The names are 0, 1, …
        return tuple(inputs.values()) if is_tuple else inputs


def _padded_to_shape(array: np.ndarray, shape: tuple[int, ...]) -> np.ndarray:
    """Pad integer sequences with zeros to the sample `shape`; return other arrays unchanged."""
    # The dtype kinds "b", "u" and "i" are Booleans, unsigned integers and signed integers.
    are_integer_sequences = array.ndim == 2 and len(shape) == 1 and array.dtype.kind in "bui"
    if not are_integer_sequences:
        return array
    return pad_to_length(array, shape[0])


def _finite_rows(name: str | int, array: np.ndarray, dtype: str) -> np.ndarray:
    """Convert an input to `dtype`, with one flat row per sample, and refuse non-finite values."""
    with np.errstate(over="ignore"):  # An overflow gives infinity, which is refused below.
        rows = np.ascontiguousarray(array, dtype).reshape(len(array), -1)
    is_finite = np.isfinite(rows).all(1)
    if not is_finite.all():
        raise BadDataError(
            f"input {name} has missing or infinite values, the first in sample "
            f"{is_finite.argmin()}; replace them with finite numbers"
        )
    return rows


def _as_words(rows: np.ndarray) -> np.ndarray:
    """Reinterpret each row's bytes as int64 words, filling up the last word with zeros."""
    row_bytes = rows.view(np.uint8)
    missing_bytes = -row_bytes.shape[1] % _WORD_BYTES  # A row of 12 bytes needs −12 % 8 = 4 more.
    return np.pad(row_bytes, ((0, 0), (0, missing_bytes))).view(np.int64)


class InputArrays:
    """One array (N, …) for each input of a model."""

    def __init__(self, inputs: Any, to_array: Callable[[Any], Any]) -> None:
        """Convert each entry of a tuple, list or dictionary with `to_array`."""
        self.arrays: dict[Any, np.ndarray] = {}
        for name, value in _by_name(inputs).items():
            are_images = isinstance(value, list) and bool(value) and _is_pil_image(value[0])
            array: Any = None if are_images else to_array(value)
            if not isinstance(array, np.ndarray) or array.dtype.kind not in "buif":
                raise BadDataError(
                    f"input {name} is not numeric; with several inputs, convert images to tensors "
                    "and tokenize texts, and leave out fields that the model does not use"
                )
            self.arrays[name] = array

    @staticmethod
    def of_samples(samples: Sequence[Any], stack: Callable[[list[Any]], Any]) -> InputArrays:
        """Collect the inputs from one tuple or dictionary per sample.

        `stack` converts the list of all samples' values of one input to an array (N, …).
        """
        named = [_by_name(sample) for sample in samples]
        names = named[0].keys()
        for number, sample in enumerate(named):
            if sample.keys() != names:
                raise BadDataError(
                    f"sample {number} has other inputs than sample 0; make them agree"
                )
        return InputArrays({name: [sample[name] for sample in named] for name in names}, stack)

    def __len__(self) -> int:
        """Return the number of samples."""
        return len(next(iter(self.arrays.values()), ()))


def common_layout(splits: Sequence[InputArrays]) -> InputLayout:
    """Return the layout for all splits: floats become float32, and other dtypes are kept."""
    entries = []
    for name, array in splits[0].arrays.items():
        shape = array.shape[1:]
        are_integer_sequences = array.dtype.kind != "f" and len(shape) == 1
        if are_integer_sequences:
            # Each split was padded to its own longest sequence, so the layout takes the largest of
            # their shapes (length,). A split that lacks this input is reported later, by `pack`.
            shape = max(split.arrays.get(name, array).shape[1:2] for split in splits)
        dtype = "float32" if array.dtype.kind == "f" else array.dtype.name
        entries.append((name, dtype, shape))
    return InputLayout(tuple(entries))


class FlatInputs(tuple[Any, ...]):
    """A tuple that marks its entries as separate inputs, which must not be stacked into one array.

    The readers of PyTorch datasets create it from the inputs of an item (input, input, …, label).
    """


def has_several_inputs(samples: Sequence[Any]) -> bool:
    """Return whether each of a dataset's samples is a dictionary or a tuple of separate inputs.

    A tuple of numbers, or of arrays of one shape, is stacked into one input instead.
    """
    first = samples[0]
    if isinstance(first, FlatInputs):
        return True
    if not isinstance(first, tuple | list):
        return isinstance(first, Mapping)
    has_arrays = any(getattr(entry, "ndim", 0) or _is_pil_image(entry) for entry in first)
    if not has_arrays:  # A sequence of plain numbers is a single feature vector.
        return False
    arrays = [np.asarray(entry) for sample in samples for entry in sample]
    if len({array.shape for array in arrays}) > 1:  # Arrays of different shapes cannot be stacked.
        return True
    # Arrays of one shape are stacked, with one exception. Up to three sequences of integers below
    # 256, such as token IDs and their attention mask, would then be mistaken for an image.
    are_tokens = (
        arrays[0].ndim == 1
        and arrays[0].dtype.kind == "i"
        and all(array.dtype.kind in "bui" for array in arrays)
    )
    return are_tokens and len(first) <= 3 and max(array.max() for array in arrays) < 256


def _is_pil_image(value: Any) -> bool:
    return hasattr(value, "getbands")  # This avoids importing Pillow.


def _by_name(inputs: Any) -> dict[Any, Any]:
    """Return inputs as a dictionary. Inputs without names get the names 0, 1, …"""
    if isinstance(inputs, Mapping):
        return dict(inputs)
    return dict(enumerate(inputs if isinstance(inputs, tuple | list) else [inputs]))
