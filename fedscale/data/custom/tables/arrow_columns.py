"""Recognize the type of an Arrow column, and convert the column to NumPy or to image files.

A column holds either scalars, such as labels, or an entire sample per cell: an image file or a
nested list of numbers. The argument `name` is the column's name, for error messages.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from fedscale.data.custom.table import (
    BadDataError,
    EncodedImages,
)
from fedscale.data.custom.tables.frame import is_number_or_boolean, is_string, without_dictionary
from fedscale.data.custom.values import pad_flat_tokens

if TYPE_CHECKING:
    import pyarrow as pa


def is_scalar_type(column_type: pa.DataType) -> bool:
    """Return whether a column type holds scalars rather than lists or encoded images."""
    import pyarrow as pa
    import pyarrow.types as kinds

    return not (
        kinds.is_nested(column_type)
        or kinds.is_binary(column_type)
        or kinds.is_large_binary(column_type)
        or isinstance(column_type, pa.BaseExtensionType)
    )


def holds_images(column: pa.ChunkedArray) -> bool:
    """Return whether a column's cells are PNG or JPEG files, or lists of pixel rows."""
    import pyarrow.types as kinds

    column_type = column.type
    if len(column) and (kinds.is_binary(column_type) or kinds.is_large_binary(column_type)):
        return bool((column[0].as_py() or b"").startswith((b"\x89PNG", b"\xff\xd8\xff")))
    if kinds.is_struct(column_type):  # Hugging Face stores an image as the struct {bytes, path}.
        return bool(column_type.get_field_index("bytes") >= 0)
    if kinds.is_dictionary(column_type):  # It has a `value_type` too, but is no list.
        return False
    # An extension type wraps an ordinary one, its `storage_type`. A list type has the type of its
    # items in `value_type`.
    storage = getattr(column_type, "storage_type", column_type)
    item_type = getattr(storage, "value_type", None)
    return hasattr(item_type, "value_type")  # a list of lists


def scalar_values(column: pa.ChunkedArray) -> np.ndarray:
    """Convert an Arrow column of labels or client IDs to a NumPy array.

    Integer columns without missing values keep their dtype; all others become object arrays.
    """
    import pyarrow.compute as pc
    import pyarrow.types as kinds

    if kinds.is_integer(column.type) and not column.null_count:
        return column.to_numpy()
    column = without_dictionary(column)
    if is_string(column):
        # To save memory, all rows with the same value refer to one Python string.
        distinct = pc.unique(column)
        strings = np.array(distinct.to_pylist(), object)
        return strings[pc.index_in(column, distinct).to_numpy()]
    values = column.to_pylist()
    return np.array(values, dtype=object)


def encoded_images(
    column: pa.ChunkedArray, name: str, field: str = "", has_path: bool = False
) -> EncodedImages:
    """Wrap a column of image files, so that each image can be fetched by its row number.

    Args:
        column: the column.
        name: its name, for error messages.
        field: if the cells are structs, the field that holds a file's bytes; otherwise "".
        has_path: whether a struct without bytes gives the file's path in its field "path".
    """
    import pyarrow.compute as pc

    contents = pc.struct_field(column, field) if field else column

    def get(number: int) -> Any:
        content = contents[number].as_py()
        if content is None and has_path and column[number].is_valid:
            return column[number]["path"].as_py()
        return content

    return EncodedImages(len(column), get, lambda number: f"{name} of row {number}")


def stack_lists(column: pa.ChunkedArray, name: str) -> tuple[np.ndarray, str]:
    """Stack a column of (nested) numeric lists into one array.

    Also return a message for the user if token lists had to be padded to equal length.
    """
    import pyarrow as pa
    import pyarrow.compute as pc
    import pyarrow.types as kinds

    chunks = [
        chunk.storage if isinstance(chunk, pa.ExtensionArray) else chunk for chunk in column.chunks
    ]
    values = pa.concat_arrays(chunks) if chunks else pa.array([], pa.list_(pa.int8()))
    shape = [len(values)]
    # Each pass removes one level of nesting and adds its length to the shape.
    while (
        kinds.is_list(values.type)
        or kinds.is_large_list(values.type)
        or kinds.is_fixed_size_list(values.type)
    ):
        if values.null_count:
            raise BadDataError(
                f"column {name}: {values.null_count:,} samples are missing; remove them from the "
                "table or fill in the empty cells"
            )
        row_lengths = pc.list_value_length(values)
        lengths = pc.unique(row_lengths).to_pylist()
        if len(lengths) > 1:
            is_outermost = len(shape) == 1
            are_token_lists = is_outermost and kinds.is_integer(values.type.value_type)
            if not are_token_lists:
                raise BadDataError(
                    f"column {name}: the lists have {min(lengths)} to {max(lengths)} numbers; give "
                    "every row a list of the same length, because only lists of token IDs are "
                    "padded automatically"
                )
            flat = values.flatten().to_numpy(zero_copy_only=False)
            return pad_flat_tokens(flat, row_lengths.to_numpy(zero_copy_only=False))
        values = values.flatten()
        shape.append(lengths[0] if lengths else 0)
    if len(shape) < 2 or not is_number_or_boolean(values):
        raise BadDataError(
            f"column {name} has the unsupported type {column.type}; store each sample as PNG or "
            "JPEG bytes, a list of numbers or a string, flatten nested fields into columns such as "
            "prompt and response, or remove the column"
        )
    return values.to_numpy(zero_copy_only=False).reshape(shape), ""
