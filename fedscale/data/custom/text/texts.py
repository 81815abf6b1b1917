"""Compact storage for text samples that processes can share by memory mapping."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

TEXT = "text"
"""The `dtype` in the metadata of a text dataset."""


@dataclass(frozen=True, eq=False)
class Texts:
    """A sequence of N strings stored in one byte array.

    Attributes:
        content: uint8 (n,), the concatenated UTF-8 bytes.
        ends: int64 (N,), the end offset of each string.
    """

    content: np.ndarray
    ends: np.ndarray

    dtype: ClassVar[np.dtype] = np.dtype(str)

    @staticmethod
    def of(texts: Iterable[str | None]) -> Texts:
        """Pack strings into one UTF-8 byte array, treating None as an empty string."""
        encoded = [(text or "").encode("utf-8", "replace") for text in texts]
        ends = np.cumsum([len(text) for text in encoded], dtype=np.int64)
        return Texts(np.frombuffer(b"".join(encoded), np.uint8), ends)

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape (N,), as for an array of N strings."""
        return (len(self.ends),)

    @property
    def nbytes(self) -> int:
        """The memory used, in bytes."""
        return int(self.content.nbytes + self.ends.nbytes)

    def __len__(self) -> int:
        """Return the number of texts."""
        return len(self.ends)

    def __getitem__(self, number: int) -> str:
        """Return the text at an index."""
        start = self.ends[number - 1] if number else 0
        return self.content[start : self.ends[number]].tobytes().decode("utf-8")

    def __iter__(self) -> Iterator[str]:
        """Iterate over the texts in order."""
        return map(self.__getitem__, range(len(self)))
