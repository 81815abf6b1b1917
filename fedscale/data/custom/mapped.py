"""Mapped: an array in a file that all processes of a machine share."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import numpy as np


class Mapped(np.memmap):
    """An array (N, …) of a .npy file, only read; sent to another process as the file's place.

    What is cut out of it is sent by value, as of any array.
    """

    place: str = ""

    def __reduce_ex__(self, protocol: Any) -> Any:
        if self.place:
            return mapped, (self.place,)
        return np.asarray(self).__reduce_ex__(protocol)


def mapped(file: str | Path) -> np.ndarray:
    """Map a .npy file into memory."""
    array = np.load(file, mmap_mode="r", allow_pickle=False).view(Mapped)
    array.place = str(file)
    return array


def by_value(array: np.ndarray) -> np.ndarray:
    """Return the same memory as an array that is sent by value, to machines without the file."""
    return np.asarray(array) if isinstance(array, Mapped) else array
