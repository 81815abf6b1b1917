"""Store one tensor per client, such as a momentum buffer, in memory or in a temporary file.

`ClientStore` in `store.checkpoints.state` keeps one such table for each tensor that differs between
clients. The shape can change during a run, for example when aggregation changes the number of
prompts.
"""

from __future__ import annotations

import math
import tempfile
import weakref
from abc import ABC, abstractmethod
from collections import defaultdict
from functools import cached_property
from typing import Any

import numpy as np


def pad_rows(values: np.ndarray, shape: tuple[int, ...]) -> np.ndarray:
    """Zero-pad each client's tensor `values[i]` to `shape`."""
    if values.shape[1:] == shape:
        return values
    widths = [(0, new - old) for new, old in zip(shape, values.shape[1:], strict=True)]
    return np.pad(values, [(0, 0), *widths])


class RowTable(ABC):
    """Storage for one state tensor of many clients, with one equally shaped row per client.

    `present` marks the rows that were written.
    """

    def __init__(self, size: int, example: np.ndarray) -> None:
        """Create empty storage for `size` clients, each with a tensor like `example[0]`."""
        self.present = np.zeros(size, bool)
        self.shape = example.shape[1:]
        self.dtype = example.dtype

    @property
    def row_bytes(self) -> int:
        """The size in bytes of one row, that is, of one client's tensor."""
        return math.prod(self.shape) * self.dtype.itemsize

    def write(self, positions: np.ndarray, values: np.ndarray) -> None:
        """Store one tensor per client in the rows `positions`.

        If the new and the stored tensors differ in shape, the smaller ones are padded with zeros.
        """
        if values.shape[1:] != self.shape:
            stored_rows = np.count_nonzero(self.present)
            replaced_rows = np.count_nonzero(self.present[positions])
            # If no old row remains, the table takes the new shape, even if that is smaller.
            # Otherwise, each axis must be long enough for both the new and the remaining rows.
            shape = (
                values.shape[1:]
                if replaced_rows == stored_rows
                else tuple(map(max, values.shape[1:], self.shape))
            )
            if shape != self.shape:
                self._reshape(shape, positions)
        self._store(positions, values)
        self.present[positions] = True

    def _reshape(self, shape: tuple[int, ...], outdated: np.ndarray) -> None:
        """Change the shape of the rows; those at `outdated` are about to be written.

        This default moves no data. It suits `DiskTable`, which records the shape in which each row
        was written, and pads the row when it is read.
        """
        self.shape = shape

    @abstractmethod
    def read(self, positions: np.ndarray) -> np.ndarray:
        """Return a copy of the table's rows `positions`. Each row is one client's state tensor.

        Only rows that were stored with `write` may be requested.
        """

    def _view(self, positions: np.ndarray) -> np.ndarray:
        """Return the rows at sorted `positions`, without a copy if that is possible.

        `ClientStore` calls this instead of `read` for rows that will not be modified.
        """
        return self.read(positions)

    @abstractmethod
    def release(self) -> None:
        """Discard all clients' tensors and free their storage."""

    @abstractmethod
    def _store(self, positions: np.ndarray, values: np.ndarray) -> None:
        """Write one tensor per client at `positions`; it may be smaller than the table's rows."""


class MemoryTable(RowTable):
    """Stores one tensor per client in memory, as the rows of a NumPy array."""

    @cached_property
    def _values(self) -> np.ndarray:
        return np.empty((len(self.present), *self.shape), self.dtype)

    def read(self, positions: np.ndarray) -> np.ndarray:
        """Return a copy of the table's rows `positions`. Each row is one client's state tensor.

        Only rows that were stored with `write` may be requested.
        """
        return self._values[positions]

    def _view(self, positions: np.ndarray) -> np.ndarray:
        first = positions[0]
        stop = positions[-1] + 1
        is_consecutive = stop - first == len(positions)
        return self._values[first:stop] if is_consecutive else self.read(positions)

    def _adopt(self, values: np.ndarray) -> bool:
        """Make `values` the storage of all rows, without a copy; return whether that was possible.

        `ClientStore` tries this before `write` if no other code uses the array.
        """
        fits = values.shape == (len(self.present), *self.shape) and values.dtype == self.dtype
        if not (fits and values.flags.c_contiguous and values.flags.writeable):
            return False
        self._values = values
        self.present[:] = True
        return True

    def release(self) -> None:
        """Free the array that holds the clients' tensors, and mark every row as unwritten."""
        vars(self).pop("_values", None)  # The cached property allocates a new array on demand.
        self.present[:] = False

    def _store(self, positions: np.ndarray, values: np.ndarray) -> None:
        self._values[positions] = pad_rows(values, self.shape)

    def _reshape(self, shape: tuple[int, ...], outdated: np.ndarray) -> None:
        """Replace the array with one of the new shape, and copy the rows that are not outdated."""
        others = np.setdiff1d(np.flatnonzero(self.present), outdated)
        kept = self.read(others)
        self.release()
        self.shape = shape
        if len(others):
            # The padded rows already have the new shape, so `write` does not call `_reshape` again.
            self.write(others, pad_rows(kept, shape))


class SpillFile:
    """A temporary file for client state that does not fit in memory.

    The operating system deletes the file even after a crash. It is not memory-mapped, so cached
    pages do not count towards the process's memory, and a full disk raises an ordinary error.
    """

    def __init__(self) -> None:
        self.end = 0  # the number of bytes allocated so far
        # The offsets of released ranges, by their size in bytes.
        self.free: defaultdict[int, list[int]] = defaultdict(list)

    @cached_property
    def handle(self) -> Any:
        """The open temporary file, which is created on first use."""
        handle = tempfile.TemporaryFile(prefix="fedscale-state-")  # noqa: SIM115
        weakref.finalize(self, handle.close)
        return handle

    def allocate(self, size: int) -> int:
        """Reserve `size` bytes in the temporary file and return their offset."""
        if self.free[size]:
            return self.free[size].pop()
        self.end += size
        return self.end - size


class DiskTable(RowTable):
    """Stores one tensor per client in a temporary file; only those that were written take space."""

    def __init__(self, size: int, example: np.ndarray, file: SpillFile) -> None:
        super().__init__(size, example)
        self._file = file
        # For each row's position: its offset in the file, and the shape in which it was written.
        self._places: dict[int, tuple[int, tuple[int, ...]]] = {}

    def read(self, positions: np.ndarray) -> np.ndarray:
        """Read the clients' tensors at `positions` from the file; they must have been written."""
        values = np.empty((len(positions), *self.shape), self.dtype)
        for index, position in enumerate(positions.tolist()):
            offset, shape = self._places[position]
            self._file.handle.seek(offset)
            if shape == self.shape:
                self._file.handle.readinto(values[index : index + 1])
            else:  # The row was written in a smaller shape than the table has now.
                row = np.empty((1, *shape), self.dtype)
                self._file.handle.readinto(row)
                values[index : index + 1] = pad_rows(row, self.shape)
        return values

    def release(self) -> None:
        """Discard all clients' tensors and make their space in the temporary file reusable."""
        for position in list(self._places):
            self._free(position)
        self.present[:] = False

    def _free(self, position: int) -> None:
        """Make the space of one row reusable, if the row has been written."""
        if place := self._places.pop(position, None):
            offset, shape = place
            self._file.free[math.prod(shape) * self.dtype.itemsize].append(offset)

    def _store(self, positions: np.ndarray, values: np.ndarray) -> None:
        for index, position in enumerate(positions.tolist()):
            row = np.ascontiguousarray(values[index], self.dtype)
            self._free(position)
            offset = self._file.allocate(row.nbytes)
            self._places[position] = offset, values.shape[1:]
            self._file.handle.seek(offset)
            self._file.handle.write(row)
