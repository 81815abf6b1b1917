"""Operations on columns of strings that avoid visiting every cell.

A column's first rows usually disprove a type, its bytes show at once that a character is absent,
and a column that repeats its values needs each of them parsed only once.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING

import numpy as np

if TYPE_CHECKING:
    import pyarrow as pa

FIRST_ROWS = 2000
"""The number of rows that are examined before the whole column."""


def _bytes(column: pa.ChunkedArray) -> Iterator[np.ndarray]:
    """Yield each chunk's UTF-8 bytes, which include those of rows that were sliced off."""
    for chunk in column.chunks:
        _, _, content = chunk.buffers()
        yield np.frombuffer(content or b"", np.int8)


def may_contain(column: pa.ChunkedArray, character: str) -> bool:
    """Return False if it is certain that no cell has this ASCII character."""
    return any((content == ord(character)).any() for content in _bytes(column))


def trim(column: pa.ChunkedArray) -> pa.ChunkedArray:
    """Remove the whitespace around each cell."""
    import pyarrow.compute as pc

    # As signed numbers, the bytes of characters outside ASCII are negative.
    is_visible_ascii = all(content.min(initial=127) > ord(" ") for content in _bytes(column))
    return column if is_visible_ascii else pc.utf8_trim_whitespace(column)


def convert_all(
    column: pa.ChunkedArray, convert: Callable[[pa.ChunkedArray], pa.ChunkedArray | None]
) -> pa.ChunkedArray | None:
    """Return `convert(column)`, where `convert` returns None if it rejects any single cell."""
    if len(column) > FIRST_ROWS and convert(column[:FIRST_ROWS]) is None:
        return None
    return convert(column)


class Distinct:
    """A column's values, without their repeats if its first rows have many.

    Attributes:
        values: the strings to parse, in the order of their first appearance.
    """

    def __init__(self, column: pa.ChunkedArray) -> None:
        import pyarrow as pa

        self.values = column
        self._codes: pa.ChunkedArray | None = None
        if len(column) > FIRST_ROWS and len(column[:FIRST_ROWS].unique()) < 0.9 * FIRST_ROWS:
            chunks = column.dictionary_encode(null_encoding="encode").chunks
            self.values = pa.chunked_array([chunks[-1].dictionary])
            self._codes = pa.chunked_array([chunk.indices for chunk in chunks])

    def by_row(self, results: pa.ChunkedArray) -> pa.ChunkedArray:
        """Expand one result for each of the `values` to one for each row of the column."""
        return results if self._codes is None else results.take(self._codes)
