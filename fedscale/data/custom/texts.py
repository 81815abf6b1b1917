"""Texts: many texts in one block of memory, which all processes of a machine can map."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from typing import ClassVar

import numpy as np

TEXT = "text"
"""What `Facts.dtype` says of texts."""


@dataclass(frozen=True, eq=False)
class Texts:
    """N texts; what stands for them elsewhere are arrays (N, …).

    Attributes:
        content: uint8 (n,), all of them in UTF-8, one after the other.
        ends: int64 (N,), where each ends.
    """

    content: np.ndarray
    ends: np.ndarray

    dtype: ClassVar[np.dtype] = np.dtype(str)

    @staticmethod
    def of(texts: Iterable[str | None]) -> Texts:
        """Keep texts; None is an empty one."""
        encoded = [(text or "").encode("utf-8", "replace") for text in texts]
        ends = np.cumsum([len(each) for each in encoded], dtype=np.int64)
        return Texts(np.frombuffer(b"".join(encoded), np.uint8), ends)

    @property
    def shape(self) -> tuple[int, ...]:
        """(N,)."""
        return (len(self.ends),)

    @property
    def nbytes(self) -> int:
        """Size of them all."""
        return int(self.content.nbytes + self.ends.nbytes)

    def __len__(self) -> int:
        """Return N."""
        return len(self.ends)

    def __getitem__(self, number: int) -> str:
        """Return a text."""
        start = self.ends[number - 1] if number else 0
        return self.content[start : self.ends[number]].tobytes().decode("utf-8")

    def __iter__(self) -> Iterator[str]:
        """Go through them all."""
        return map(self.__getitem__, range(len(self)))
